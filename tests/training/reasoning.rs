//! Tests the training and serving of models that think before they answer.

mod agreement;
mod formats;
mod runs;
pub(super) mod scripted;
mod suites;
mod targets;

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

use crate::fixtures::Bench;

/// Returns the paper's recipes, without the file that they extend.
fn recipes() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/recipes");
    let mut files: Vec<PathBuf> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.retain(|file| file.extension().unwrap() == "toml" && !file.ends_with("base.toml"));
    files.sort();
    assert!(!files.is_empty());
    files
}

/// Writes `rows.jsonl`, and a `run.toml` that trains one step on it and ends with `more`.
fn write_run(bench: &Bench, rows: &[Value], more: &str) {
    let lines: String = rows.iter().map(|row| format!("{row}\n")).collect();
    fs::write(bench.path("rows.jsonl"), lines).unwrap();
    let config = r#"
        run.name = "case"
        run.steps = 1
        model.source = "model"
        lora.rank = 4
        data.source = "rows.jsonl"
        data.held_out = 0
        sampling.max_tokens = 100
        algorithm.prompts_per_step = 1
        algorithm.completions_per_prompt = 2
        cluster.listen = "127.0.0.1:0"
        cluster.dashboard_port = 0
    "#;
    fs::write(bench.path("run.toml"), [config, more].concat()).unwrap();
}
