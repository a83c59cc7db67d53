//! Tests `tina export`, and training a new run from the exported model.

use std::{fs, path::Path};

use serde_json::Value;

use crate::support::{Bench, tina};

/// Returns the log-probs that a model assigns to a fixed text.
fn log_probs(folder: &Path, policy: &[&str]) -> Vec<f64> {
    let text = folder.join("text.jsonl");
    fs::write(&text, "{\"text\": \"say 7 and a b c d\"}\n").unwrap();
    let answer = tina()
        .current_dir(folder)
        .arg("logprobs")
        .args(policy)
        .arg(&text)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&answer.stderr);
    assert!(answer.status.success(), "{said}");
    let answer: Value = serde_json::from_slice(&answer.stdout).unwrap();
    let all = answer["logprobs"].as_array().unwrap().iter();
    all.map(|log_prob| log_prob.as_f64().unwrap()).collect()
}

#[test]
fn a_run_is_taken_away_and_gone_on_from() {
    let bench = Bench::new();
    let first = bench.up("first", &["--set", "run.steps=4"]).finish();
    let first = first.summary();
    let export = |arguments: &[&str]| {
        let command = ["export", "runs/first", "--adapter", "latest", "--to"];
        let done = tina()
            .current_dir(bench.path("."))
            .args(command)
            .args(arguments)
            .output()
            .unwrap();
        if done.status.success() {
            Ok(String::from_utf8(done.stdout).unwrap())
        } else {
            Err(String::from_utf8(done.stderr).unwrap())
        }
    };
    let written = export(&["merged"]).unwrap();
    assert!(written.contains("merged/model.safetensors"), "{written}");
    let card = fs::read_to_string(bench.path("merged/README.md")).unwrap();
    assert!(card.contains("| accuracy after | "), "{card}");
    assert!(card.contains(" of 4 held-out examples |"), "{card}");
    assert!(!card.contains("not measured"), "{card}");
    // The model card must not contain local paths.
    assert!(!card.contains(bench.path(".").to_str().unwrap()), "{card}");
    let folder = bench.path(".");
    let expected = log_probs(&folder, &["--run", "runs/first"]);
    let merged = log_probs(&folder, &["--model", "merged"]);
    let mut both = expected.iter().zip(&merged);
    assert!(
        both.all(|(a, b)| (a - b).abs() < 1e-4),
        "{expected:?} {merged:?}"
    );

    let error = export(&["merged"]).unwrap_err();
    assert!(error.contains("--force"), "{error}");
    // GGUF can't represent this tokenizer, and the failed export must leave no files.
    let error = export(&["out/model.gguf"]).unwrap_err();
    assert!(error.contains("Export a folder"), "{error}");
    assert_eq!(fs::read_dir(bench.path("out")).unwrap().count(), 0);

    export(&["adapter", "--format", "peft"]).unwrap();
    // Load the exported adapter with a base model that has no chat template.
    fs::create_dir(bench.path("base")).unwrap();
    for name in ["config.json", "model.safetensors", "tokenizer.json"] {
        fs::copy(
            bench.path("model").join(name),
            bench.path("base").join(name),
        )
        .unwrap();
    }
    let plain = ["export", "adapter", "--model", "base", "--to", "plain"];
    let done = tina().current_dir(&folder).args(plain).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{said}");
    let from = ["--set", "lora.init_from=adapter", "--set", "run.steps=1"];
    let second = bench.up("second", &from).finish().summary();
    assert_eq!(second["accuracy_before"], first["accuracy_after"]);
}
