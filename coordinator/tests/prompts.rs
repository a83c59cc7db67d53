//! Tests prompt rendering: chat template arguments, system messages and stop tokens.

use std::assert_matches;

use tina_data::{DataError, Example, Prompt, PromptRenderer};
use tina_model::{ChatMessage, TextModel, open_text};

/// Returns the prompt for `2+2` with this template, and the stop tokens.
fn ask(template: &str, sets: &[&str]) -> Result<(Prompt, Vec<u32>), DataError> {
    let example = Example {
        prompt: "2+2".into(),
        ..Example::default()
    };
    let (mut prompts, text) = ask_all(template, sets, &[example])?;
    Ok((prompts.remove(0), text.stop_token_ids))
}

/// Returns the rendered prompts of these examples, and the model.
fn ask_all(
    template: &str,
    sets: &[&str],
    examples: &[Example],
) -> Result<(Vec<Prompt>, TextModel), DataError> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("chat.jinja"), template).unwrap();
    let own = ["data.chat=true", "data.chat_template=chat.jinja"];
    let config = crate::support::config(folder.path(), &[&own, sets].concat());
    // Add a special token that only the chat template uses.
    let path = folder.path().join("model/tokenizer.json");
    let tokenizer = std::fs::read(&path).unwrap();
    let mut tokenizer: serde_json::Value = serde_json::from_slice(&tokenizer).unwrap();
    let added = tokenizer["added_tokens"].as_array_mut().unwrap();
    let mut token = added[0].clone();
    (token["id"], token["content"]) = (44.into(), "<t>".into());
    added.push(token);
    std::fs::write(&path, tokenizer.to_string()).unwrap();
    let mut text = open_text(&config.model.source.parse().unwrap()).unwrap();
    let renderer = PromptRenderer::new(&config, &mut text)?;
    let system = config.data.system_prompt.as_deref();
    let prompts = examples.iter().map(|one| renderer.render_as(one, system));
    let prompts: Result<_, DataError> = prompts.collect();
    Ok((prompts?, text))
}

const PLAIN: &str = "{% for m in messages %}{{ m.role }} {{ m.content }}.{% endfor %}";

#[test]
fn chat_template_kwargs_reach_the_template() {
    let template =
        "{{ messages[0].content }}{% if not enable_thinking | default(true) %} no{% endif %}";
    assert_eq!(ask(template, &[]).unwrap().0.text, "2+2");
    let sets = ["data.chat_template_kwargs.enable_thinking=false"];
    assert_eq!(ask(template, &sets).unwrap().0.text, "2+2 no");
}

#[test]
fn a_system_message_that_the_template_has_no_place_for_is_refused() {
    let system = ["data.system_prompt=be brief"];
    assert_eq!(
        ask(PLAIN, &system).unwrap().0.text,
        "system be brief.user 2+2."
    );
    let ignores = "{% for m in messages if m.role == 'user' %}{{ m.content }}{% endfor %}";
    let refuses = "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}";
    for template in [ignores, refuses] {
        let error = ask(template, &system).unwrap_err();
        assert_matches!(error, DataError::NoSystemRole);
        assert!(
            error.to_string().contains("data.prompt_template"),
            "{error}"
        );
    }
    // An error that is unrelated to the system message is reported with the template's own text.
    let error = ask("{{ raise_exception('no') }}", &system).unwrap_err();
    assert_matches!(error, DataError::Render { .. });
}

#[test]
fn a_conversations_own_system_message_always_finds_a_place() {
    let example = Example {
        prompt: "and 3+3".into(),
        earlier: vec![
            ChatMessage::system("be brief"),
            ChatMessage::user("2+2"),
            ChatMessage::assistant("4"),
        ],
        ..Example::default()
    };
    let asked = |template: &str| {
        let sets = ["data.system_prompt=be long"];
        let (prompts, _) = ask_all(template, &sets, std::slice::from_ref(&example)).unwrap();
        prompts[0].text.clone()
    };
    assert_eq!(
        asked(PLAIN),
        "system be brief.user 2+2.assistant 4.user and 3+3."
    );
    let ignores = "{% for m in messages if m.role != 'system' %}{{ m.content }}.{% endfor %}";
    assert_eq!(asked(ignores), "be brief\n\n2+2.4.and 3+3.");
}

#[test]
fn what_prompts_share_is_encoded_once_and_their_tokens_are_the_same() {
    let template = "{% for m in messages %}{{ eos_token }}{{ m.role }} {{ m.content }}\
                    {{ eos_token }} x{{ eos_token }}{% endfor %}?";
    for template in [template, PLAIN] {
        let questions = ["2+2", "3+3", " 7", "", "s", "e", "x", "2 <e> 2", "1+1 1+1"];
        let examples = questions.map(|question| Example {
            prompt: question.into(),
            ..Example::default()
        });
        let (prompts, text) = ask_all(template, &[], &examples).unwrap();
        for prompt in prompts {
            let whole = text.tokenizer.encode(&prompt.text).unwrap();
            assert_eq!(prompt.tokens, whole, "{}", prompt.text);
        }
    }
}

#[test]
fn a_completion_ends_where_the_template_of_the_config_ends_a_turn() {
    assert_eq!(ask(PLAIN, &[]).unwrap().1, [0]);
    let ends = PLAIN.replace("}}.", "}} <t>\n");
    assert_eq!(ask(&ends, &[]).unwrap().1, [0, 44]);
}
