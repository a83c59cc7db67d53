//! Tests `run.trackers`. W&B's client is replaced by `trackers/wandb.py`.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use serde_json::Value;

use crate::fixtures::{Bench, Up};

const STAND_IN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/runs/trackers");
const SMALL: [&str; 3] = [
    "--set=algorithm.prompts_per_step=2",
    "--set=algorithm.completions_per_prompt=2",
    "--set=eval.every=2",
];

/// Returns `tina up` for the run `a`, which logs to the stand-in's folder `server`.
fn command(bench: &Bench, more: &[&str]) -> Command {
    fs::create_dir_all(bench.path("server")).unwrap();
    let mut command = bench.command("up", "a");
    command.args(SMALL).arg("--set=run.trackers=['wandb']");
    command.args(more).env("STAND_IN", bench.path("server"));
    command.env("PYTHONPATH", STAND_IN);
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("WANDB_")) {
        command.env_remove(name);
    }
    command
}

fn up(bench: &Bench, more: &[&str]) -> Up {
    Bench::launch(command(bench, more), bench.path("runs/a"))
}

/// Returns the calls that each W&B run has received.
fn wandb_runs(bench: &Bench) -> Vec<Vec<Value>> {
    let files = fs::read_dir(bench.path("server")).unwrap();
    let paths = files.map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.extension().is_some_and(|ending| ending == "jsonl"));
    let read = |path| {
        let text = fs::read_to_string(path).unwrap();
        let calls = text.lines().map(serde_json::from_str);
        calls.map(Result::unwrap).collect()
    };
    paths.map(read).collect()
}

/// Returns the steps at which a metric was logged, in the order of the calls.
fn logged_steps(calls: &[Value], metric: &str) -> Vec<u64> {
    let rows = calls.iter().map(|call| &call["log"]);
    let rows = rows.filter(|row| row.get(metric).is_some());
    rows.map(|row| row["train/global_step"].as_u64().unwrap())
        .collect()
}

fn warnings(bench: &Bench) -> String {
    fs::read_to_string(bench.path("runs/a/warnings.txt")).unwrap_or_default()
}

#[test]
fn a_resumed_run_continues_its_wandb_run_and_an_overwriting_one_does_not() {
    let bench = Bench::new();
    // The user's own modules must not replace Python's.
    fs::write(bench.path("queue.py"), "raise ImportError").unwrap();
    let untracked = ["--set=run.steps=2", "--set=run.trackers=[]"];
    up(&bench, &untracked).finish().summary();
    for steps in ["--set=run.steps=4", "--set=run.steps=6"] {
        up(&bench, &["--resume", steps]).finish().summary();
    }

    let [calls] = &wandb_runs(&bench)[..] else {
        panic!("there must be one W&B run: {}", warnings(&bench));
    };
    assert_eq!(logged_steps(calls, "train/reward"), [1, 2, 3, 4, 5, 6]);
    assert_eq!(logged_steps(calls, "eval/accuracy"), [0, 2, 4, 6]);
    let rewards = calls
        .iter()
        .filter_map(|call| call["log"]["train/reward"].as_f64());
    let recorded = bench.steps("a");
    assert!(rewards.eq(recorded.iter().map(|step| step.reward_mean())));
    let init = &calls[0]["init"];
    assert_eq!(init["name"], "a");
    assert_eq!(init["project"], "tina");
    assert_eq!(init["config"]["learner"]["lr"], 2e-2);
    assert_eq!(calls.last().unwrap()["finish"], 0);
    assert_eq!(warnings(&bench), "");

    let mut overwrite = command(&bench, &["--overwrite", "--set=run.steps=1"]);
    overwrite.env("WANDB_PROJECT", "mine");
    let overwriting = Bench::launch(overwrite, bench.path("runs/a"));
    overwriting.finish().summary();
    let mut runs = wandb_runs(&bench);
    runs.sort_by_key(Vec::len);
    assert_eq!(runs.len(), 2);
    assert_eq!(runs[0][0]["init"]["project"], "mine");
    assert_eq!(logged_steps(&runs[0], "train/reward"), [1]);
}

#[test]
fn training_outlasts_failing_trackers_and_wandb_catches_up() {
    let bench = Bench::new();
    let both = "--set=run.trackers=['wandb', 'tensorboard']";
    up(&bench, &["--set=run.steps=1"]).finish().summary();
    fs::write(bench.path("runs/a/tensorboard"), "not a folder").unwrap();
    fs::write(bench.path("server/fail"), "").unwrap();

    let mut run = up(&bench, &["--resume", both, "--set=run.steps=100000"]);
    let has = |warnings: &[String], words: &str| warnings.iter().any(|one| one.contains(words));
    let failed = run.wait_for("both warnings", |status| {
        has(&status.warnings, "W&B failed: ConnectionError: the server")
            && has(&status.warnings, "TensorBoard failed")
    });
    run.wait_for_step(failed.step + 2);
    fs::remove_file(bench.path("server/fail")).unwrap();
    run.signal("INT");
    let steps = run.finish().summary_of_stopped()["steps"].as_u64().unwrap();

    let logged = logged_steps(&wandb_runs(&bench)[0], "train/reward");
    assert_eq!(logged, Vec::from_iter(1..=steps));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn a_client_that_hangs_delays_no_step_and_is_killed() {
    let bench = Bench::new();
    let command = command(&bench, &["--set=run.steps=3"]);
    fs::write(bench.path("server/hang"), "").unwrap();
    let mut run = Bench::launch(command, bench.path("runs/a"));

    let pid = || fs::read_to_string(bench.path("server/pid")).unwrap_or_default();
    run.wait("the client to hang", |_| pid().ends_with('\n'));
    // The reason is saved before the wait, during which a scheduler may kill the process.
    let attempt = || fs::read_to_string(bench.path("runs/a/attempt.json")).unwrap();
    run.wait("the end of training", |_| attempt().contains("finished"));
    assert_eq!(bench.steps("a").len(), 3);
    assert_eq!(warnings(&bench), "");
    run.signal("INT");
    assert_eq!(run.finish().summary()["steps"], 3);

    assert!(warnings(&bench).contains("W&B didn't finish in time"));
    let status = Path::new("/proc").join(pid().trim()).join("status");
    let is_waiting = fs::read_to_string(status).is_ok_and(|text| text.contains("(sleeping)"));
    assert!(!is_waiting);
}

#[test]
fn a_missing_client_is_named_by_check_and_by_the_run() {
    let bench = Bench::new();
    // Without its site packages, no Python has the client. W&B's folders must not count as one.
    let python = bench.path("bare-python");
    fs::write(&python, "#!/bin/sh\nexec python3 -S -E \"$@\"\n").unwrap();
    fs::set_permissions(&python, fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(bench.path("wandb")).unwrap();

    let mut check = crate::fixtures::tina();
    check.arg("check").arg(bench.path("run.toml"));
    check.args(["--set=run.trackers=['wandb']", "--set=run.name=a"]);
    let checked = check.env("TINA_PYTHON", &python).output().unwrap();
    assert!(checked.status.success());
    let advice = "bare-python -m pip install wandb";
    assert!(String::from_utf8_lossy(&checked.stderr).contains(advice));

    let mut command = command(&bench, &["--set=run.steps=1"]);
    command.env("TINA_PYTHON", &python);
    let run = Bench::launch(command, bench.path("runs/a"));
    run.finish().summary();
    assert!(warnings(&bench).contains(advice), "{}", warnings(&bench));
}

#[test]
fn a_deleted_wandb_run_is_replaced_by_one_with_all_steps() {
    let bench = Bench::new();
    up(&bench, &["--set=run.steps=1"]).finish().summary();
    let mut files = fs::read_dir(bench.path("server")).unwrap();
    let first = files.next().unwrap().unwrap().path();
    fs::rename(&first, first.with_extension("deleted")).unwrap();

    for steps in ["--set=run.steps=2", "--set=run.steps=3"] {
        up(&bench, &["--resume", steps]).finish().summary();
    }
    let runs = wandb_runs(&bench);
    assert_eq!(runs.len(), 1, "{}", warnings(&bench));
    assert_eq!(logged_steps(&runs[0], "train/reward"), [1, 2, 3]);
}
