//! Runs the commands of the SkyPilot task on emulated GPUs, with a local S3 server as its bucket.
//! `.ci/deployment/skypilot` checks the file with SkyPilot's parser, and runs its `setup`.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use serde_json::Value;

use super::{doctor, documented_commands};
use crate::fixtures::{Bench, Up, s3::S3, signal, with_gpus};

const TASK: &str = include_str!("../../deploy/skypilot/two-gpus.yaml");

/// Returns the indented lines after a line of the task.
fn block(header: &str) -> impl Iterator<Item = &'static str> {
    let lines = TASK.lines().skip_while(move |line| *line != header).skip(1);
    lines.map_while(|line| line.strip_prefix("  "))
}

/// Starts the task's `run` in an empty folder, which has only what SkyPilot and `setup` put there.
fn start(bench: &Bench, machine: &str, server: &S3, environment: &[(&str, &str)]) -> Up {
    let home = bench.path(machine);
    fs::create_dir_all(home.join("tina/bin")).unwrap();
    symlink(env!("CARGO_BIN_EXE_tina"), home.join("tina/bin/tina")).unwrap();
    for name in ["deploy", "problems.jsonl", "model"] {
        symlink(bench.path(name), home.join(name)).unwrap();
    }

    let mut shell = with_gpus(Command::new("bash"));
    for (name, value) in block("envs:").filter_map(|line| line.split_once(": ")) {
        shell.env(name, value);
    }
    let default = block("envs:").find_map(|line| line.strip_prefix("OPTIONS: "));
    let small = documented_commands::SMALL.replace("$PWD", &home.to_string_lossy());
    // A test that fails kills only the shell, so the run has a time limit.
    let endless =
        "--set run.steps=1000000 --set run.max_steps_without_signal=0 --set run.max_hours=0.5";
    shell
        .current_dir(&home)
        .args(["-c", &Vec::from_iter(block("run: |")).join("\n")])
        .env("HOME", &home)
        .env("HF_HUB_OFFLINE", "1")
        .env("TINA_PYTHON", home.join("no-python"))
        .env("STORE", "s3://runs/all")
        .env("AWS_REGION", "us-east-1")
        .env("OPTIONS", format!("{} {small} {endless}", default.unwrap()))
        // Testing one GPU takes half the time, and `doctor.rs` tests both.
        .env(
            "DOCTOR_OPTIONS",
            format!("{} --device=cuda:1", doctor::SMALL),
        )
        .envs(S3::environment(&format!("http://{}", server.address())))
        .envs(environment.iter().copied());
    Bench::launch(shell, home.join("runs/two-gpus"))
}

fn stored_steps(bucket: &Path) -> u64 {
    let state = fs::read(bucket.join("all/two-gpus/run.json")).unwrap_or_default();
    let state: Value = serde_json::from_slice(&state).unwrap_or_default();
    state["step"].as_u64().unwrap_or(0)
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_task_continues_on_a_new_machine_unless_its_gpus_are_wrong() {
    let bench = documented_commands::repository();
    let server = S3::start(&bench.path("s3"));
    let bucket = bench.path("s3/runs");

    let mut first = start(&bench, "first", &server, &[]);
    let run_id = first.wait_for_step(1).run_id;
    first.wait("two steps in the bucket", |_| stored_steps(&bucket) >= 2);
    first.kill("up");
    assert_eq!(first.finish().status, Some(137));
    let stored = stored_steps(&bucket);

    let spoil = [("TINA_GPU_EMULATOR_SPOIL", "rms_norm:sign")];
    let ended = start(&bench, "spoilt", &server, &spoil).finish();
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    assert!(ended.stdout.contains("FAILED"), "{}", ended.stdout);
    assert!(!bench.path("spoilt/runs").exists());

    let mut second = start(&bench, "second", &server, &[]);
    let resumed = second.wait_for("the resumed run", |status| !status.run_id.is_empty());
    assert_eq!(resumed.run_id, run_id);
    assert!(resumed.step >= stored, "{} of {stored}", resumed.step);
    second.wait("a new step in the bucket", |_| {
        stored_steps(&bucket) > resumed.step
    });
    second.signal("TERM");
    let ended = second.finish();
    assert_eq!(ended.status, Some(3), "{}", ended.stderr);
    assert!(ended.stdout.contains("the reward rose"), "{}", ended.stdout);
}

#[test]
fn the_task_is_restarted_after_a_signal_but_not_after_a_requested_stop() {
    // The GPUs are tested above.
    let script = Vec::from_iter(block("run: |").filter(|line| !line.starts_with("tina doctor")));
    for (stop, expected) in [("shell", 3), ("run", 3), ("control", 0)] {
        let bench = Bench::new();
        for folder in ["tina/bin", "store"] {
            fs::create_dir_all(bench.path(folder)).unwrap();
        }
        symlink(env!("CARGO_BIN_EXE_tina"), bench.path("tina/bin/tina")).unwrap();
        let options = "--set run.name=r --set run.steps=1000000 --set run.max_hours=0.5";
        let mut shell = Command::new("bash");
        shell
            .current_dir(bench.path(""))
            .args(["-c", &script.join("\n")])
            .envs([("HOME", bench.path("")), ("STORE", bench.path("store"))])
            .envs([("CONFIG", "run.toml"), ("OPTIONS", options)]);

        let mut task = Bench::launch(shell, bench.path("runs/r"));
        task.wait_for_step(1);
        match stop {
            "shell" => task.signal("TERM"),
            "run" => signal(task.pids("up")[0], "TERM"),
            _ => drop(bench.run(&["control", "stop", "runs/r"])),
        }
        let ended = task.finish();
        assert_eq!(ended.status, Some(expected), "{stop}: {}", ended.stderr);
    }
}
