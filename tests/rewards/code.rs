//! Tests the `code` reward in the commands that use it. `crates/rewards/scoring/src/sandbox` tests how code is run.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Output};

use serde_json::{Value, json};

use crate::fixtures::{Bench, tina};

const CONFIG: &str =
    "[run]\nname = 'code'\n[model]\nsource = 'hf:a/b'\n[data]\nsource = 'rows.jsonl'\n[[reward]]\n";

/// Returns the real interpreter, which works without a `PATH`.
fn interpreter() -> String {
    let mut python = std::process::Command::new("python3");
    let output = python
        .args(["-c", "import sys; print(sys.executable)"])
        .output();
    String::from_utf8(output.unwrap().stdout)
        .unwrap()
        .trim()
        .to_owned()
}

/// Scores a solution that passes one of two tests, with a `PATH` that has no working bubblewrap.
fn score_without_bubblewrap(bench: &Bench, reward: &str) -> Output {
    let tests =
        "def test_a():\n    assert add(1, 2) == 3\ndef test_b():\n    assert add(2, 2) == 4";
    let line = json!({"completion": "def add(a, b): return 3", "tokens": 1, "tests": tests});
    fs::write(bench.path("rows.jsonl"), line.to_string()).unwrap();
    fs::write(bench.path("code.toml"), format!("{CONFIG}{reward}")).unwrap();
    let input = fs::File::open(bench.path("rows.jsonl")).unwrap();
    let mut command = tina();
    command.arg("reward").arg(bench.path("code.toml"));
    command
        .env("PATH", bench.path("programs"))
        .stdin(input)
        .output()
        .unwrap()
}

#[test]
fn code_runs_without_a_sandbox_only_if_the_config_accepts_it() {
    let bench = Bench::new();
    let reward = format!("kind = 'code'\ninterpreter = {:?}\n", interpreter());
    let refused = score_without_bubblewrap(&bench, &reward);
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && error.contains("sandbox = \"none\""),
        "{error}"
    );

    let accepted = score_without_bubblewrap(&bench, &format!("{reward}sandbox = 'none'"));
    let score: Value = serde_json::from_slice(&accepted.stdout).unwrap();
    assert_eq!(score["rewards"]["code"], 0.0);
    assert_eq!(score["reasons"]["code"], "`test_b` failed: it returned 3");
}

#[test]
fn a_system_that_forbids_namespaces_is_told_how_to_allow_them() {
    let bench = Bench::new();
    fs::create_dir(bench.path("programs")).unwrap();
    let refusing = "#!/bin/sh\necho 'bwrap: setting up uid map: Permission denied' >&2\nexit 1\n";
    fs::write(bench.path("programs/bwrap"), refusing).unwrap();
    fs::set_permissions(
        bench.path("programs/bwrap"),
        fs::Permissions::from_mode(0o755),
    )
    .unwrap();

    let reward = format!("kind = 'code'\ninterpreter = {:?}\n", interpreter());
    let refused = score_without_bubblewrap(&bench, &reward);
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(error.contains("bwrap-userns-restrict"), "{error}");
}

#[test]
fn a_run_reports_tests_that_cannot_run_before_it_trains() {
    let bench = Bench::new();
    let start = |name: &str, is_broken: fn(usize) -> bool| {
        let row = |number: usize| {
            let import = if is_broken(number) {
                "no_such_package"
            } else {
                "math"
            };
            let tests = format!("import {import}\nassert f() == {number}");
            json!({"id": number, "question": format!("{number}+0="), "tests": tests}).to_string()
        };
        let rows = bench.path("rows.jsonl");
        fs::write(&rows, (0..1000).map(row).collect::<Vec<_>>().join("\n")).unwrap();
        let data = format!(
            "--set=data={{source = {rows:?}, question_field = 'question', answer_field = 'tests', held_out = 2}}"
        );
        bench.run(&[
            "up",
            "run.toml",
            &format!("--set=run.name={name}"),
            &data,
            "--set=reward=[{kind = 'code', sandbox = 'none'}]",
            "--set=eval={before = false, every = 0}",
            "--set=run.steps=1",
        ])
    };

    let warned = start("one", |number| number == 900);
    let output = warned.stdout + &warned.stderr;
    assert_eq!(warned.status, Some(0), "{output}");
    assert!(output.contains("the tests of 1 of the"), "{output}");
    assert!(output.contains("no_such_package"), "{output}");

    let refused = start("all", |_| true);
    assert_ne!(refused.status, Some(0));
    assert!(
        refused.stderr.contains("no_such_package"),
        "{}",
        refused.stderr
    );
}

#[test]
fn broken_tests_are_listed_before_training_and_a_file_of_tests_is_a_suite() {
    let bench = Bench::new();
    let row = |number: usize| {
        let test = match number {
            3 => "assert f() == 0".to_owned(),
            5 => "assert True".to_owned(),
            _ => format!("assert f() == {number}"),
        };
        let code = format!("def f(): return {number}");
        json!({"id": number, "question": format!("{number}+0="), "tests": [test], "code": code})
            .to_string()
    };
    let rows = bench.path("rows.jsonl");
    fs::write(&rows, (0..8).map(row).collect::<Vec<_>>().join("\n")).unwrap();
    let data = format!(
        "--set=data={{source = {rows:?}, question_field = 'question', answer_field = 'tests', held_out = 2}}"
    );
    let keys = [
        &data,
        "--set=reward=[{kind = 'code', sandbox = 'none'}]",
        "--set=eval={before = false, every = 0}",
    ];
    let report = bench.try_out(&keys);
    let check = &report["tests"];
    assert_eq!(
        [&check["examples"], &check["with_solution"]],
        [8, 8],
        "{report}"
    );
    let mut problems: Vec<String> = check["problems"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["problem"].to_string())
        .collect();
    problems.sort();
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert!(
        problems[0].contains("an empty solution passes"),
        "{problems:?}"
    );
    assert!(
        problems[1].contains("the reference solution fails"),
        "{problems:?}"
    );

    bench
        .up("code", &[&keys[..], &["--set=run.steps=1"]].concat())
        .finish()
        .summary();
    let mut command = tina();
    command
        .args(["eval", "--json", "--suite"])
        .arg(&rows)
        .arg(bench.path("runs/code"));
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
