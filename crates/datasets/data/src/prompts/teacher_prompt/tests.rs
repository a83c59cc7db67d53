//! The templates have the shapes of well-known ones, with shorter markers.

use std::assert_matches;

use super::*;
use crate::tests::{config, model};

const TURNS: &str =
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}</>{% endfor %}<assistant>";

fn teacher_prompts(template: &str, sets: &[&str]) -> Result<TeacherPrompts, TeacherPromptError> {
    let mut model = model();
    model.chat = Some(ChatTemplate::new(template, &[]).unwrap());
    TeacherPrompts::new(&config(sets), &model).map(Option::unwrap)
}

fn example(row: &Value) -> Prompt {
    Prompt {
        row: Some(row.to_string().into()),
        reference: tina_reward::ReferenceAnswer::read("12"),
        ..Prompt::without_row("a:1".to_owned(), String::new(), Vec::new())
    }
}

#[test]
fn the_hint_replaces_the_run_s_system_message_and_precedes_any_other() {
    let with_default =
        format!("{{% if messages[0].role != 'system' %}}<system>Help.</>{{% endif %}}{TURNS}");
    let with_header = format!("{{% if tools %}}[tools]{{% endif %}}[date]{TURNS}");
    let without_markers = "<s>{% for m in messages %}{% if m.role != 'system' %}<{{ m.role }}>{% endif %}\
                           {{ m.content }}{% endfor %}";
    let in_user_turn = "<user>{% for m in messages %}{% if m.role == 'system' %}({{ m.content }}) \
                        {% else %}{{ m.content }}{% endif %}{% endfor %}";
    for (template, prompt, expected) in [
        (
            TURNS,
            "<user>Q</><assistant><think>",
            "<system>H</><user>Q</><assistant><think>",
        ),
        (TURNS, "<system>Own</><user>Q", "<system>H\n\nOwn</><user>Q"),
        (
            TURNS,
            "<user>A</><assistant>B</><user>Q",
            "<system>H</><user>A</><assistant>B</><user>Q",
        ),
        (
            &with_default,
            "<system>Help.</><user>Q",
            "<system>H</><user>Q",
        ),
        (
            &with_default,
            "<system>Own</><assistant>Hi",
            "<system>H\n\nOwn</><assistant>Hi",
        ),
        (
            &with_header,
            "[tools][date]<system>Own</>",
            "[tools][date]<system>H\n\nOwn</>",
        ),
        (without_markers, "<s><user>Q", "<s>H<user>Q"),
        (without_markers, "<s>Own<user>Q", "<s>H\n\nOwn<user>Q"),
        (in_user_turn, "<user>Q", "<user>(H) Q"),
        (in_user_turn, "<user>(Own) Q", "<user>(H\n\nOwn) Q"),
    ] {
        let prompts = teacher_prompts(template, &["teacher.system_prompt=H"]).unwrap();
        assert_eq!(
            prompts.text(&example(&json!({})), prompt).unwrap(),
            expected
        );
    }

    let sets = ["teacher.system_prompt=H", "data.system_prompt=Run"];
    let prompts = teacher_prompts(TURNS, &sets).unwrap();
    let text = prompts.text(&example(&json!({})), "<system>Run</><user>Q");
    assert_eq!(text.unwrap(), "<system>H</><user>Q");
}

#[test]
fn a_prompt_without_a_place_for_the_hint_is_an_error() {
    let hint = ["teacher.system_prompt=H"];
    let prompts = teacher_prompts(TURNS, &hint).unwrap();
    let greeting = prompts.text(&example(&json!({})), "<assistant>Hi</><user>Q");
    assert_matches!(greeting, Err(TeacherPromptError::NoPlace { .. }));

    let dropping = "{% for m in messages if m.role != 'system' %}{{ m.content }}{% endfor %}";
    let refused = teacher_prompts(dropping, &hint);
    assert_matches!(refused, Err(TeacherPromptError::NoSystemRole));
}

#[test]
fn fields_are_filled_in_and_other_braces_are_text() {
    let row = json!({
        "question": "5 + 7", "answer": "It is #### 12", "info": {"level": 3}, "none": null, "blank": " ",
        "worked": [{"role": "assistant", "content": "Add."}, {"role": "assistant", "content": "Done."}],
    });
    let message = |text: &str| {
        let setting = format!("teacher.system_prompt='{text}'");
        teacher_prompts(TURNS, &[&setting])?.system_message(&example(&row))
    };
    for (text, expected) in [
        ("{question} = {answer} ({info.level})", "5 + 7 = 12 (3)"),
        ("See: {worked}", "See: Add.\n\nDone."),
        (
            r#"Use \boxed{} or {"a": {"b": 1}}"#,
            r#"Use \boxed{} or {"a": {"b": 1}}"#,
        ),
        (r"Write \boxed{{{answer}}}", r"Write \boxed{12}"),
        (r"Write \boxed{{answer}}", r"Write \boxed{answer}"),
    ] {
        assert_eq!(message(text).unwrap(), expected);
    }
    let error = message(r"Write \boxed{answer}").unwrap_err().to_string();
    assert!(
        error.contains("{{answer}} for") && error.contains("{{{answer}}} for"),
        "{error}"
    );
    for name in ["typo", "none", "blank"] {
        let error = message(&format!("See {{{name}}}")).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("example a:1 has nothing for {{{name}}}")),
            "{error}"
        );
    }
}
