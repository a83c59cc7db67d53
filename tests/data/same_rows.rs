//! Tests which rows count as the same, within a dataset and between it and `eval.suites`.

use std::fs;

use serde_json::{Value, json};
use tina_data::{Dataset, PromptRenderer, ReaderOptions, Separation};
use tina_prepare::load_config;
use tina_run::examples::options_named;

use crate::fixtures::Bench;

const CONFIG: &str = r#"
    run = { name = "r", steps = 1 }
    model.source = "model"
    data = { source = "rows.jsonl", held_out = 1, held_out_source = "held.jsonl", shuffle = false }
    algorithm.prompts_per_step = 1
    sampling.max_tokens = 10
    sft.steps = 1
    reward = [{ kind = "regex", pattern = "a" }]
    eval.suites = ["suite.jsonl"]
"#;

fn load(rows: &[Value], suite: &[Value], options: &'static ReaderOptions) -> Dataset {
    let bench = Bench::new();
    let held = [json!({"question": "held", "answer": "a"})];
    for (name, rows) in [("rows", rows), ("suite", suite), ("held", &held)] {
        let lines = String::from_iter(rows.iter().map(|row| format!("{row}\n")));
        fs::write(bench.path(&format!("{name}.jsonl")), lines).unwrap();
    }
    fs::write(bench.path("run.toml"), CONFIG).unwrap();
    let config = load_config(&bench.path("run.toml"), &[]).unwrap();
    let base = tina_model::open_text(&config.model.source.parse().unwrap()).unwrap();
    let mut separation = Separation::default();
    separation.add_suites(&config, &base).unwrap();

    let mut text = base.clone();
    let renderer = PromptRenderer::new(&config, &mut text).unwrap();
    let data = Dataset::read(&config, &renderer, options, &separation, &drop).unwrap();
    data.with_suites(&config, &base).unwrap()
}

fn instruction(text: &str) -> Value {
    json!({"instruction": text, "output": "a"})
}

/// Only the last row has an `input`.
fn late_input() -> Vec<Value> {
    let mut rows = Vec::from_iter((0..101).map(|n| instruction(&format!("say {n}"))));
    rows[100]["input"] = "the red fox".into();
    rows
}

#[test]
fn a_prompt_of_a_suite_is_left_out_of_training_even_if_it_has_a_late_field() {
    let suite = late_input();
    let rows = [suite[100].clone(), instruction("other")];
    let data = load(&rows, &suite, &ReaderOptions::DEFAULT);
    assert_eq!((data.train().count(), data.suites()[0].trained), (1, 0));
}

#[test]
fn a_stored_run_keeps_the_prompts_of_its_suites() {
    let data = load(
        &[instruction("other")],
        &late_input(),
        options_named("unambiguous"),
    );
    let prompt = &data.suites()[0].prompts[100].text;
    assert!(
        prompt.contains("say 100") && !prompt.contains("fox"),
        "{prompt}"
    );
}

#[test]
fn whitespace_around_a_reference_leaves_the_digest_of_a_suite_as_runs_have_stored_it() {
    let suite = [json!({"question": "say", "answer": " a\n"})];
    let data = load(
        &[instruction("other")],
        &suite,
        options_named("unambiguous"),
    );
    let loaded = &data.suites()[0];
    let (tokens, reference) = (
        &loaded.prompts[0].tokens,
        loaded.prompts[0].reference.text(),
    );
    assert_ne!(reference.trim(), reference);

    let mut bytes = b"tina problems ".to_vec();
    bytes.extend([1, tokens.len() as u64].map(u64::to_le_bytes).concat());
    bytes.extend(tokens.iter().flat_map(|token| token.to_le_bytes()));
    bytes.extend((reference.len() as u64).to_le_bytes());
    bytes.extend(reference.as_bytes());
    assert_eq!(
        loaded.digest,
        tina_base::digest::hex(&tina_base::digest::sha256(&bytes))
    );
}

#[test]
fn rows_that_differ_in_their_masks_are_no_duplicates() {
    let row = |weight: u8| {
        json!({"messages": [
            {"role": "user", "content": "a"},
            {"role": "assistant", "content": "b", "weight": weight},
            {"role": "user", "content": "c"},
            {"role": "assistant", "content": "d"},
        ]})
    };
    let data = load(
        &[row(0), row(1), row(0)],
        &[instruction("other")],
        &ReaderOptions::DEFAULT,
    );
    assert_eq!(data.train().count(), 2);
}
