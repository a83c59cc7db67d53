//! Tests that large input is refused or skipped with its place, and that large datasets are only
//! tokenized once.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::{Bench, Ended, tina};

fn run(bench: &Bench, arguments: &[&str]) -> Ended {
    let mut command = tina();
    command.current_dir(bench.path(".")).args(arguments);
    command.env("TINA_CACHE", bench.path("cache"));
    Bench::launch(command, bench.path("runs")).finish()
}

fn labelled(count: usize) -> Vec<Value> {
    let label = |index: usize| ["Billing", "Sales", "Shipping"][index % 3];
    let row = |index| json!({"question": format!("ticket {index}"), "answer": label(index)});
    (0..count).map(row).collect()
}

/// Runs `tina init` on these rows, and returns the config and the command's standard error.
fn init(bench: &Bench, rows: &[Value]) -> (String, String) {
    let lines: String = rows.iter().map(|row| format!("{row}\n")).collect();
    fs::write(bench.path("rows.jsonl"), lines).unwrap();
    let ended = run(
        bench,
        &["init", "rows.jsonl", "--model", "model", "--overwrite"],
    );
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    assert!(ended.stdout.len() < 10_000, "a whole cell was printed");
    (
        fs::read_to_string(bench.path("rows.toml")).unwrap(),
        ended.stderr,
    )
}

#[test]
fn a_huge_cell_is_named_and_skipped_without_changing_how_the_rest_is_trained() {
    let bench = Bench::new();
    let (usual, _) = init(&bench, &labelled(36));
    for field in ["question", "answer"] {
        let mut rows = labelled(36);
        let mut huge = json!({"question": "ticket", "answer": "Sales"});
        huge[field] = "many words ".repeat(100_000).into();
        rows.insert(20, huge);
        let (config, said) = init(&bench, &rows);
        assert!(
            said.contains("example 21 of") && said.contains(" has 11000"),
            "{said}"
        );
        let is_about_limit =
            |line: &&str| line.starts_with("max_target_tokens") || line.contains("are left out");
        let others = |text: &str| -> Vec<String> {
            let lines = text.lines().filter(|line| !is_about_limit(line));
            lines.map(str::to_owned).collect()
        };
        assert_eq!(others(&config), others(&usual), "{field}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_init_data_and_up_share_one_cache() {
    let bench = Bench::new();
    init(&bench, &labelled(50_000));
    let cached = || {
        let files = fs::read_dir(bench.path("cache/problems"))
            .unwrap()
            .flatten();
        let written = files.map(|file| (file.path(), file.metadata().unwrap().modified().unwrap()));
        written.collect::<Vec<_>>()
    };
    let first = cached();
    assert_eq!(first.len(), 1);
    let short = [
        "run.steps=1",
        "sft.steps=1",
        "sft.warmup_steps=0",
        "eval.examples=1",
        "cluster.listen='127.0.0.1:0'",
    ];
    let short = short.map(|set| ["--set", set]).concat();
    for arguments in [
        vec!["data", "./rows.toml"],
        [&["up", "rows.toml"], &short[..]].concat(),
    ] {
        let ended = run(&bench, &arguments);
        assert_eq!(ended.status, Some(0), "{}", ended.stderr);
        assert_eq!(cached(), first, "{arguments:?}");
    }
}

#[test]
fn an_oversized_config_is_refused_with_its_name_and_the_limit() {
    let bench = Bench::new();
    let value = "x".repeat(5 << 20);
    fs::write(
        bench.path("huge.toml"),
        format!("[data]\nsystem_prompt = \"{value}\"\n"),
    )
    .unwrap();
    fs::write(bench.path("child.toml"), "extends = \"huge.toml\"\n").unwrap();
    for config in ["huge.toml", "child.toml"] {
        let ended = run(&bench, &["check", config]);
        let said = &ended.stderr;
        assert!(
            said.len() < 1000 && said.contains("huge.toml") && said.contains("4 MB"),
            "{config}"
        );
        assert_eq!(ended.status, Some(1));
    }
}
