//! Tests that SFT trains on what a row says: its marks, its template variables and its whitespace.

use std::fs;

use serde_json::{Value, json};
use tina_data::{Dataset, PromptRenderer, ReaderOptions, sft_schedule};
use tina_prepare::load_config;
use tina_run::examples::{self, EarlierExamples, options_named};

use super::reasoning::scripted::{END, write_model};
use crate::fixtures::Bench;

const TEMPLATE: &str = "{% for m in messages %}{{ m.role }}:{{ m.content }}<|im_end|>{% endfor %}\
    {% if add_generation_prompt %}assistant{{ '!' if enable_thinking is false }}:{% endif %}";
const CONFIG: &str = r#"
    run = { name = "r", steps = 1 }
    model.source = "model"
    data = { source = "rows.jsonl", held_out = 0, shuffle = false }
    algorithm.prompts_per_step = 1
    sampling = { max_tokens = 64, end_token = "<|im_end|>" }
    sft.steps = 1
"#;
const NO_CHAT: &str = "data.chat=false";

struct Case<'a> {
    template: &'a str,
    sets: &'a [&'a str],
    /// The options of the release that began the run, which has lost its copy of the examples.
    begun_with: &'static ReaderOptions,
}

const NEW: Case<'_> = Case {
    template: TEMPLATE,
    sets: &[],
    begun_with: &ReaderOptions::DEFAULT,
};

impl Case<'_> {
    /// Returns the row's prompt, and all text that is trained on, with `$` for the end of a reply.
    fn trained(&self, row: &Value) -> [String; 2] {
        let bench = Bench::new();
        write_model(&bench, self.template, &[(END, true)], &["4", END]);
        fs::write(bench.path("rows.jsonl"), row.to_string()).unwrap();
        fs::write(bench.path("run.toml"), CONFIG).unwrap();
        let sets = Vec::from_iter(self.sets.iter().map(ToString::to_string));
        let config = load_config(&bench.path("run.toml"), &sets).unwrap();
        let mut text = tina_model::open_text(&config.model.source.parse().unwrap()).unwrap();
        let renderer = PromptRenderer::new(&config, &mut text).unwrap();

        let separation = &Default::default();
        let begun = Dataset::read(&config, &renderer, self.begun_with, separation, &drop).unwrap();
        let earlier = EarlierExamples {
            file: Some(&bench.path("deleted")),
            digest: Some(&begun.digest()),
        };
        let data = examples::load(&config, &renderer, &drop, earlier, separation).unwrap();
        assert_eq!(data.digest(), begun.digest());

        let schedule = sft_schedule(&config, &text, &data, &Default::default()).unwrap();
        let example = &schedule.steps[0][0];
        let separate = example
            .separate
            .iter()
            .flat_map(|sequence| &sequence.target);
        let tokens = Vec::from_iter(separate.chain(&example.tokens).copied());
        let target = text.tokenizer.decode(&tokens, false).unwrap();
        [&data.prompts_of_step(1)[0].text, &target].map(|text| text.replace(END, "$"))
    }

    fn target(&self, row: &Value) -> String {
        let [_, target] = self.trained(row);
        target
    }
}

/// Returns a conversation with the replies `A`, `B` and `C`, of which those at `marked` have the mark.
fn conversation(marked: &[usize], key: &str, value: &Value) -> Value {
    let mut messages = Vec::new();
    for (at, text) in ["A", "B", "C"].into_iter().enumerate() {
        let mut reply = json!({"role": "assistant", "content": text});
        if marked.contains(&at) {
            reply[key] = value.clone();
        }
        messages.extend([json!({"role": "user", "content": "?"}), reply]);
    }
    json!({"messages": messages})
}

#[test]
fn a_masked_reply_is_context_and_no_target() {
    for (key, off, on) in [
        ("weight", json!(0), json!(1)),
        ("loss", json!(false), json!(true)),
        ("loss_mask", json!(0), json!(null)),
        ("loss_weight", json!(0.0), json!(1.0)),
        ("train", json!(false), json!(true)),
    ] {
        let [prompt, target] = NEW.trained(&conversation(&[0], key, &off));
        assert_eq!(
            prompt,
            "user:?$assistant:A$user:?$assistant:B$user:?$assistant:"
        );
        assert_eq!(target, "B$C$", "{key}");
        assert_eq!(NEW.target(&conversation(&[0], key, &on)), "A$B$C$", "{key}");
    }
    for (marked, target) in [
        (&[1][..], "A$C$"),
        (&[0, 1], "C$"),
        (&[2], "A$B$"),
        (&[0, 2], "B$"),
    ] {
        assert_eq!(
            NEW.target(&conversation(marked, "weight", &json!(0))),
            target
        );
    }

    let mut with_history = conversation(&[0], "weight", &json!(0));
    with_history["history"] = json!([["?", "H"]]);
    assert_eq!(NEW.target(&with_history), "H$B$C$");
}

#[test]
fn a_row_has_its_own_template_variables() {
    let prompt = |sets, key: &str, value: Value| {
        let [prompt, _] =
            Case { sets, ..NEW }.trained(&json!({"question": "?", "answer": "A", key: value}));
        prompt
    };
    let (on, off) = ("user:?$assistant:", "user:?$assistant!:");
    assert_eq!(
        prompt(
            &[],
            "chat_template_kwargs",
            json!({"enable_thinking": false})
        ),
        off
    );
    assert_eq!(prompt(&[], "enable_thinking", json!("False")), off);
    let configured = &["data.chat_template_kwargs={enable_thinking=false}"];
    assert_eq!(prompt(configured, "enable_thinking", json!(true)), on);
    assert_eq!(
        prompt(
            configured,
            "chat_template_kwargs",
            json!({"enable_thinking": null})
        ),
        off
    );
}

#[test]
fn only_a_chat_template_trims_a_target() {
    let raw = Case {
        sets: &[NO_CHAT],
        ..NEW
    };
    let pair = |prompt: &str, completion: &str| json!({"prompt": prompt, "completion": completion});
    for (prompt, completion) in [
        ("def f():\n", "    return 1\n"),
        ("Say:", "\nyes"),
        ("In", " Bern"),
        ("Tags: ", r#"["a"]"#),
    ] {
        assert_eq!(
            raw.target(&pair(prompt, completion)),
            format!("{completion}$")
        );
    }
    assert_eq!(raw.target(&pair("Answer:", "Bern")), " Bern$");
    let solved = Case {
        sets: &[NO_CHAT, "sft.solution_field=completion"],
        ..NEW
    };
    assert_eq!(solved.target(&pair("def f():\n", "  pass\n")), "  pass\n$");

    let code = pair("?", "  pass\n");
    assert_eq!(NEW.target(&code), "  pass\n$");
    let template = &TEMPLATE.replace("m.content", "m.content | trim");
    assert_eq!(Case { template, ..NEW }.target(&code), "pass$");
}

#[test]
fn a_document_is_trained_on_as_it_is() {
    let documents = Case {
        sets: &[NO_CHAT, "data.task=document"],
        ..NEW
    };
    let unspaced = "a".repeat(50);
    for text in ["  import  os\n", "Title\n\nIt rains.", &unspaced] {
        assert_eq!(
            documents.trained(&json!({"text": text})).concat(),
            format!("{text}$")
        );
    }
}

#[test]
fn a_stored_run_keeps_its_targets() {
    let stored = Case {
        begun_with: options_named("typed"),
        ..NEW
    };
    assert_eq!(
        stored.target(&conversation(&[0], "weight", &json!(0))),
        "A$B$C$"
    );
    assert_eq!(
        stored.target(&json!({"prompt": "?", "completion": "  pass\n"})),
        "pass$"
    );
}
