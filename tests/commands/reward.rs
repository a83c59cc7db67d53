//! Tests `tina reward` from the command line, including its output format.

use std::process::Command;

use serde_json::{Value, json};

use crate::fixtures::{
    Bench,
    reward::{lines, reward},
    tina,
};

const CONFIG: &str = "
[run]
name = \"n\"
[model]
source = \"hf:nobody/nothing\"
[data]
source = \"p.jsonl\"
[[reward]]
kind = \"numeric\"
weight = 2.0
[[reward]]
kind = \"length\"
verifier = \"numeric\"
";

#[test]
fn a_file_is_scored_group_by_group() {
    let replies = lines(&reward(
        CONFIG,
        &[],
        r#"{"completion": "so 7", "reference": 7, "tokens": 10}
{"completion": "so 7", "reference": "7", "tokens": [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]}

{"completion": "so 8", "reference": "blue", "tokens": 3, "group": "b"}
{"completion": "so 9", "reference": "9", "tokens": 30, "group": 1}
{"completion": "so 8", "reference": 9, "tokens": 20, "group": 1}
"#,
    ));
    let sums: Vec<_> = replies
        .iter()
        .map(|reply| reply["reward"].as_f64())
        .collect();
    assert_eq!(
        sums,
        [Some(2.5), Some(1.5), Some(0.0), Some(1.5), Some(0.0)]
    );
    assert_eq!(replies[0]["rewards"]["length"], 0.5);
    assert_eq!(replies[4]["correct"], false);
    assert_eq!(replies[2]["judged"], false);
    let why = replies[2]["not_judged"]["numeric"].as_str();
    assert!(
        why.is_some_and(|why| why.contains("not a number")),
        "{why:?}"
    );
}

#[test]
fn a_length_reward_without_token_counts_says_how_to_supply_them() {
    let line = "{\"completion\": \"so 7\", \"reference\": 7}\n";
    let output = reward(CONFIG, &[], line);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    for word in ["line 1", "\"length\" needs", "\"tokens\"", "--download"] {
        assert!(error.contains(word), "{error}");
    }
    let characters = ["--set", "reward.1.compat=tina"];
    assert_eq!(lines(&reward(CONFIG, &characters, line)).len(), 1);
}

/// Completions of SmolLM2-135M-Instruct, each with its expected score.
const SMOLLM2: &str = include_str!("../../crates/rewards/verifier/tests/answers/smollm2.jsonl");

#[test]
fn the_config_that_init_writes_judges_a_small_model_as_a_person_would() {
    let bench = Bench::new();
    let init = [
        "init",
        "problems.jsonl",
        "--model",
        "model",
        "--out",
        "own.toml",
    ];
    let written = tina().current_dir(bench.path(".")).args(init).output();
    assert!(written.expect("starts").status.success());
    let config = std::fs::read_to_string(bench.path("own.toml")).expect("a config");
    let said: Vec<Value> = SMOLLM2
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let asked: String = said
        .iter()
        .map(|pair| {
            let (completion, reference, prompt) =
                (&pair["completion"], &pair["gold"], &pair["question"]);
            format!(
                "{}\n",
                json!({"completion": completion, "reference": reference, "prompt": prompt, "tokens": 8})
            )
        })
        .collect();
    let replies = lines(&reward(&config, &[], &asked));
    assert_eq!(replies.len(), said.len());
    for (reply, pair) in replies.iter().zip(&said) {
        assert_eq!(reply["correct"], pair["expected"], "{pair}");
    }
}

#[test]
fn a_closed_stdout_pipe_exits_silently() {
    // This simulates `tina check --keys | true`.
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_tina"));
    let command = command.args(["check", "--keys"]).stdout(writer);
    let ended = command.output().expect("ends");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!((ended.status.code(), &*said), (Some(141), ""));
}
