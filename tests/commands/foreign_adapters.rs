//! Tests the commands with adapters that other trainers have saved.

use std::fs;

use serde_json::{Value, json};
use tina_model::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, Adapter, LoraConfig, LoraModule, ModelSource};

use crate::fixtures::{Bench, Ended};

const UP: &str = "up run.toml --set run.name=r --set run.steps=1";
const TRY: &str = "try run.toml --set run.name=r --set lora.init_from=theirs";
const EVAL: &str = "eval run.toml --set run.name=e --max-tokens 4 --adapter base,theirs";
const TEMPLATE: &str = "Problem: {{ messages[-1].content }} Working:";

/// Writes the adapter `theirs`, all of whose weights are `weight`.
fn with_adapter(weight: f64, alpha: f32) -> Bench {
    let bench = Bench::new();
    let source = ModelSource::Folder(bench.path("model"));
    let model = tina_model::open_text(&source).unwrap().config;
    let lora = LoraConfig {
        rank: 4,
        alpha,
        dropout: 0.0,
        rslora: false,
        target_modules: LoraModule::ALL.to_vec(),
    };
    let adapter = Adapter::init(&lora, &model, 1).unwrap();
    let matrices = adapter
        .parameters()
        .into_iter()
        .map(|matrix| matrix.affine(0.0, weight).unwrap());
    let adapter = adapter.with_parameters(matrices.collect()).unwrap();

    let folder = bench.path("theirs");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join(ADAPTER_CONFIG), lora.peft_json(&source, &model)).unwrap();
    fs::write(
        folder.join(ADAPTER_WEIGHTS),
        adapter.to_safetensors().unwrap(),
    )
    .unwrap();
    bench
}

fn run(bench: &Bench, line: &str) -> Ended {
    bench.run(&line.split(' ').collect::<Vec<_>>())
}

fn output(bench: &Bench, line: &str) -> String {
    let ended = run(bench, line);
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    ended.stdout + &ended.stderr
}

fn assert_refused_before_sampling(bench: &Bench, words: &str) {
    for line in [
        &format!("{UP} --set lora.init_from=theirs"),
        &format!("{UP} --set teacher.adapter=theirs"),
        TRY,
        EVAL,
        "sample --adapter theirs hi",
        "export theirs --out out",
        "export theirs --out out --format peft",
    ] {
        let ended = run(bench, line);
        assert_eq!(ended.status, Some(1), "{line}");
        assert!(ended.stderr.contains(words), "{line}: {}", ended.stderr);
        assert!(!ended.stdout.contains("coordinator at"), "{line}");
    }
}

#[test]
fn a_tensor_with_nan_is_named_before_any_sampling() {
    assert_refused_before_sampling(&with_adapter(f64::NAN, 8.0), "q_proj.lora_B.weight");
}

#[test]
fn an_alpha_of_zero_is_to_be_corrected_in_the_adapter() {
    assert_refused_before_sampling(
        &with_adapter(0.01, 0.0),
        "lora_alpha is 0; correct it in adapter_config.json",
    );
}

#[test]
fn an_evaluation_ends_if_finite_weights_overflow() {
    let ended = run(&with_adapter(1e30, 8.0), EVAL);
    assert!(
        ended.stderr.contains("no worker can load the adapter"),
        "{}",
        ended.stderr
    );
}

#[test]
fn commands_with_a_config_warn_until_it_names_the_adapters_template() {
    let bench = with_adapter(0.01, 8.0);
    fs::write(bench.path("theirs/chat_template.jinja"), TEMPLATE).unwrap();
    let up = format!("{UP} --overwrite --set lora.init_from=theirs");
    for line in [&up, TRY, EVAL] {
        let advised = format!("{line} --set data.chat_template=theirs/chat_template.jinja");
        assert!(
            !output(&bench, &advised).contains("another chat template"),
            "{line}"
        );
        assert!(
            output(&bench, line).contains("set data.chat_template to "),
            "{line}"
        );
    }

    // A resumed run refuses other prompts, so this also shows that it keeps its own.
    let resume = "up runs/r/config.toml --resume --set run.steps";
    assert!(!output(&bench, &format!("{resume}=2")).contains("chat template"));
    fs::remove_dir_all(bench.path("theirs")).unwrap();
    output(&bench, &format!("{resume}=3"));
}

#[test]
fn commands_without_a_config_use_the_adapters_template() {
    let bench = with_adapter(0.01, 8.0);
    let sample = "sample --adapter theirs --temperature 0 --max-tokens 12 hi";
    let with_base_template = run(&bench, sample).stdout;
    let saved: Value = json!({"chat_template": TEMPLATE});
    fs::write(
        bench.path("theirs/tokenizer_config.json"),
        saved.to_string(),
    )
    .unwrap();

    let ended = run(&bench, sample);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    assert_ne!(ended.stdout, with_base_template);

    for destination in ["merged", "peft --format peft"] {
        output(&bench, &format!("export theirs --out {destination}"));
    }
    for folder in ["merged", "peft"] {
        let saved = tina_model::SavedTemplate::find(&bench.path(folder)).unwrap();
        assert_eq!(saved.unwrap().text, TEMPLATE);
    }
}
