//! Tests the text that SFT trains on, for each way in which datasets store reasoning.

use serde_json::{Value, json};
use tina_data::{Dataset, PromptRenderer, ReaderOptions, sft_schedule};
use tina_prepare::load_config;
use tina_reply::ThinkTags;
use tina_run::examples::{self, EarlierExamples, options_named};

use super::{
    scripted::{END, Scripted, TagTokens, Template},
    write_run,
};
use crate::fixtures::Bench;

const TRACE: &str = "<think>\nHm.\n</think>\n\n4";

const MARKED: &str =
    "<|begin_of_thought|>\nHm.\n<|end_of_thought|>\n<|begin_of_solution|>\n4\n<|end_of_solution|>";

struct Trained {
    /// The last reply, and then the earlier ones that have sequences of their own.
    targets: Vec<String>,
    warning: Option<String>,
}

fn trained(model: Scripted, row: &Value, more: &str) -> Trained {
    resumed(model, row, more, &ReaderOptions::DEFAULT)
}

/// Builds the first step of a run that was begun by the release with these options.
fn resumed(model: Scripted, row: &Value, more: &str, options: &'static ReaderOptions) -> Trained {
    let bench = Bench::new();
    let mut text = model.write(&bench, &[]);
    write_run(
        &bench,
        std::slice::from_ref(row),
        &format!("sft.steps = 1\n{more}"),
    );
    let config = load_config(&bench.path("run.toml"), &[]).unwrap();
    let renderer = PromptRenderer::new(&config, &mut text).unwrap();
    let digest = Dataset::read(&config, &renderer, options, &Default::default(), &|_| {})
        .unwrap()
        .digest();
    let earlier = EarlierExamples {
        file: None,
        digest: Some(&digest),
    };
    let data = examples::load(&config, &renderer, &|_| {}, earlier, &Default::default()).unwrap();

    let schedule = sft_schedule(&config, &text, &data, &Default::default()).unwrap();
    let example = &schedule.steps[0][0];
    let separate = example.separate.iter().map(|sequence| &sequence.target);
    let mut targets = Vec::new();
    for tokens in [&example.tokens].into_iter().chain(separate) {
        let target = text.tokenizer.decode(tokens, false).unwrap();
        targets.push(target.strip_suffix(END).unwrap().to_owned());
    }
    Trained {
        targets,
        warning: schedule.warning,
    }
}

fn conversation(replies: &[Value]) -> Value {
    let mut messages = Vec::new();
    for reply in replies {
        let mut reply = reply.clone();
        reply["role"] = "assistant".into();
        messages.extend([json!({"role": "user", "content": "2 + 2?"}), reply]);
    }
    json!({"messages": messages})
}

fn model(template: Template) -> Scripted {
    Scripted::new(template, TagTokens::Added)
}

#[test]
fn a_target_has_one_think_block_however_the_dataset_stores_it() {
    let parts = json!([{"type": "thinking", "thinking": "Hm."}, {"type": "text", "text": "4"}]);
    let nested =
        json!([{"type": "thinking", "thinking": [{"type": "text", "text": "Hm."}]}, parts[1]]);
    let solution = "sft.solution_field = 'trace'";
    for (row, more) in [
        (
            json!({"problem": "2 + 2?", "answer": "4", "trace": TRACE}),
            solution,
        ),
        (json!({"problem": "2 + 2?", "answer": TRACE}), ""),
        (
            json!({"problem": "2 + 2?", "answer": "4", "cot": "Hm."}),
            "data.reasoning_field = 'cot'",
        ),
        (
            json!({"problem": "2 + 2?", "answer": "4", "cot": ["<think>Hm.</think>"]}),
            "data.reasoning_field = 'cot'",
        ),
        (
            json!({"problem": "2 + 2?", "answer": "four", "reply": "4", "cot": "Hm."}),
            "data.reasoning_field = 'cot'\nsft.solution_field = 'reply'",
        ),
        (
            json!({"problem": "2 + 2?", "answer": "4", "cot": "Hm."}),
            "sft.source = 'rows.jsonl'\nsft.reasoning_field = 'cot'",
        ),
        (conversation(&[json!({"content": MARKED})]), ""),
        (
            conversation(&[json!({"content": TRACE})]),
            "data.task = 'reasoning'",
        ),
        (
            conversation(&[json!({"content": "4", "reasoning_content": "Hm."})]),
            "data.task = 'reasoning'",
        ),
        (
            conversation(&[json!({"content": "4", "thinking": "<think>Hm.</think>"})]),
            "",
        ),
        (
            conversation(&[json!({"content": TRACE, "reasoning": "Hm."})]),
            "",
        ),
        (conversation(&[json!({"content": parts})]), ""),
        (conversation(&[json!({"content": nested})]), ""),
        (
            conversation(&[json!({"content": "Hm.\n</think>\n\n4"})]),
            "",
        ),
    ] {
        for (template, expected) in [
            (Template::Plain, TRACE),
            (Template::Switchable, TRACE),
            (Template::Opened, "Hm.\n</think>\n\n4"),
            (Template::Closed, "4"),
        ] {
            let found = trained(model(template), &row, more);
            assert_eq!(found.targets, [expected], "{template:?} {row}");
            assert_eq!(found.warning.is_some(), template == Template::Closed);
        }
    }
}

#[test]
fn a_target_gets_the_tags_that_the_model_needs() {
    let row = |answer| json!({"problem": "2 + 2?", "answer": answer});
    let mistral = Scripted {
        tags: ThinkTags::ALL[1],
        ..model(Template::Switchable)
    };
    assert_eq!(
        trained(mistral, &row("Hm.</think>4"), "").targets,
        ["[THINK]Hm.[/THINK]4"]
    );

    let required = trained(
        model(Template::Plain),
        &row("4"),
        "data.require_reasoning = true",
    );
    assert_eq!(required.targets, ["<think>\n\n</think>\n\n4"]);
}

#[test]
fn a_tool_call_is_trained_with_its_reasoning() {
    let calls = json!([{"type": "function", "function": {"name": "add", "arguments": {"a": 2}}}]);
    let expected = "<think>\nHm.\n</think>\n\n<tool_call>\n{\"name\": \"add\", \"arguments\": {\"a\": 2}}\n</tool_call>";
    for reply in [
        json!({"content": null, "reasoning_content": "Hm.", "tool_calls": calls}),
        json!({"content": "<think>\nHm.\n</think>\n\n", "tool_calls": calls}),
    ] {
        let row = conversation(&[reply.clone(), reply]);
        let found = trained(model(Template::Switchable), &row, "sft.all_turns = true");
        assert_eq!(found.targets, [expected, expected]);
    }
}

#[test]
fn earlier_replies_share_the_sequence_only_if_the_template_keeps_their_reasoning() {
    let first = "<think>\nWell.\n</think>\n\n5";
    let row = conversation(&[json!({"content": first}), json!({"content": TRACE})]);
    let targets = |template| trained(model(template), &row, "sft.all_turns = true").targets;
    assert_eq!(targets(Template::Switchable), [TRACE, first]);
    assert_eq!(targets(Template::Plain), [format!("{first}{END}{TRACE}")]);
}

#[test]
fn a_run_that_began_without_the_reasoning_resumes_without_it() {
    let row = conversation(&[json!({"content": "4", "reasoning_content": "Hm."})]);
    let found = resumed(model(Template::Plain), &row, "", options_named("1c886022"));
    assert_eq!(found.targets, ["4"]);
}

#[test]
fn a_run_that_took_a_call_from_a_scratch_pad_resumes_with_it() {
    let call = "<tool_call>\n{\"name\": \"add\", \"arguments\": {}}\n</tool_call>";
    let row = conversation(&[json!({"content": format!("<scratch_pad>Add.\n{call}")})]);
    let found = resumed(
        model(Template::Plain),
        &row,
        "reward = [{kind = 'tool_call'}]",
        options_named("1c886022"),
    );
    assert_eq!(found.targets, [call]);
}

#[test]
fn a_closing_tag_alone_is_text_for_a_model_that_does_not_think() {
    let answer = "It writes </think> and then answers.";
    let plain = Scripted::new(Template::Plain, TagTokens::Characters);
    assert_eq!(
        trained(plain, &json!({"problem": "How?", "answer": answer}), "").targets,
        [answer]
    );
}

#[test]
fn thought_markers_stay_text_for_other_models_and_in_earlier_runs() {
    let row = conversation(&[json!({"content": MARKED})]);
    let plain = Scripted::new(Template::Plain, TagTokens::Characters);
    assert_eq!(trained(plain, &row, "").targets, [MARKED]);
    let earlier = resumed(
        model(Template::Switchable),
        &row,
        "",
        options_named("96bbb406"),
    );
    assert_eq!(
        earlier.targets,
        [format!("<think>\n\n</think>\n\n{MARKED}")]
    );
}
