//! Test folders whose models the GPU kernels support.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::{Bench, FOR_GPUS};

/// Sets top-level keys of a JSON file.
pub(super) fn change_json(bench: &Bench, file: &str, changes: &Value) {
    let path = bench.path(file);
    let mut content: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for (key, value) in changes.as_object().unwrap() {
        content[key] = value.clone();
    }
    fs::write(path, content.to_string()).unwrap();
}

/// Returns a folder with a tiny model, whose `config.json` has these changes. Its weights are still
/// those of a Llama.
pub(super) fn bench_of_family(changes: &Value) -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    change_json(&bench, "model/config.json", changes);
    bench
}

/// Gives the folder what the configs in `deploy/` expect: a BOS token, and a column `problem`.
pub(super) fn prepare_for_recipes(bench: &Bench) {
    let tokens = json!({ "bos_token": "<|im_start|>" });
    change_json(bench, "model/tokenizer_config.json", &tokens);
    let problems = (0..24).map(|n| format!("{{\"problem\": \"say {n}\", \"answer\": \"{n}\"}}\n"));
    fs::write(bench.path("problems.jsonl"), problems.collect::<String>()).unwrap();
}
