//! Tests that a stop saves the last checkpoint, and that damaged checkpoints and adapters are reported.

use std::{collections::BTreeMap, ffi::OsString, fs, path::PathBuf};

use tina_base::digest::{hex, sha256};

use crate::fixtures::{Bench, tina};

fn printed(bench: &Bench, arguments: &[&str]) -> String {
    let output = tina().current_dir(bench.path(".")).args(arguments).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

fn checkpoints(bench: &Bench, run: &str) -> Vec<PathBuf> {
    let folder = fs::read_dir(bench.path(run).join("checkpoints")).unwrap();
    let mut all: Vec<PathBuf> = folder.map(|entry| entry.unwrap().path()).collect();
    all.sort();
    all
}

fn newest_checkpoint(bench: &Bench, run: &str) -> u64 {
    let newest = checkpoints(bench, run).pop().expect("a checkpoint");
    newest.file_name().unwrap().to_str().unwrap()[..6]
        .parse()
        .unwrap()
}

/// Returns the digest of each of a run's adapters by its name, including `best` and `latest`.
fn adapters(bench: &Bench, run: &str) -> BTreeMap<OsString, String> {
    let mut digests = BTreeMap::new();
    for entry in fs::read_dir(bench.path(run).join("adapters"))
        .unwrap()
        .flatten()
    {
        let is_temporary = entry.file_name().to_string_lossy().starts_with('.');
        if !is_temporary && entry.path().is_dir() {
            let weights = fs::read(entry.path().join("adapter_model.safetensors")).unwrap();
            digests.insert(entry.file_name(), hex(&sha256(&weights)));
        }
    }
    digests
}

#[test]
fn a_stop_saves_the_last_step_in_the_folder_and_in_the_store() {
    let bench = Bench::new();
    fs::create_dir(bench.path("store")).unwrap();
    let store = format!("run.store={}", bench.path("store").display());
    let sets =
        ["run.steps=100000", "learner.checkpoint_every=1000", &store].map(|set| ["--set", set]);
    let arguments = [&sets.concat()[..], &["--resume-or-start"]].concat();
    let mut done = 0;
    for how in ["INT", "TERM", "control"] {
        let mut up = bench.up("stopped", &arguments);
        // The run was restored from the store, with the checkpoint of its last step.
        up.wait_for_step(done + 2);
        let log = fs::read_to_string(bench.path("runs/stopped/logs/learner.log")).unwrap();
        assert!(
            done == 0 || log.contains(&format!("restored from a checkpoint version={done}:")),
            "{log}"
        );
        match how {
            "control" => drop(printed(&bench, &["control", "stop", "stopped"])),
            signal => up.signal(signal),
        }
        done = up.finish().summary_of_stopped()["steps"].as_u64().unwrap();
        assert_eq!(newest_checkpoint(&bench, "runs/stopped"), done, "{how}");
        fs::remove_dir_all(bench.path("runs/stopped")).unwrap();
    }
}

/// The adapter has 15 MB, so after the first step neither it nor a checkpoint is due for a while.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_writes_that_are_spaced_by_time_leave_the_same_adapters_after_kills_and_in_a_fork() {
    const SETTINGS: &str = "run.steps=12 run.keep_every=8 lora.rank=256 learner.lr=1e-3 \
        eval.every=5 algorithm.kl_beta=0.01 algorithm.prompts_per_step=2";
    let bench = Bench::new();
    bench.write_model([32, 2304, 4, 2]);
    let up = |name: &str, more: &[&str]| {
        let sets = SETTINGS.split_whitespace().flat_map(|set| ["--set", set]);
        bench.up(name, &[&sets.collect::<Vec<_>>(), more].concat())
    };
    up("every", &["--set", "learner.checkpoint_every=1"])
        .finish()
        .summary();
    let expected = adapters(&bench, "runs/every");

    let mut spaced = up("spaced", &[]);
    spaced.wait_for_step(3);
    spaced.kill("learner");
    spaced.wait_for_step(7);
    spaced.kill_coordinator();
    up("spaced", &["--resume"]).finish().summary();
    assert_eq!(adapters(&bench, "runs/spaced"), expected);
    assert_eq!(newest_checkpoint(&bench, "runs/spaced"), 12);
    assert!(checkpoints(&bench, "runs/spaced").len() < checkpoints(&bench, "runs/every").len());

    up("fork", &["--from", "runs/spaced@9"]).finish().summary();
    assert!(bench.final_adapter("fork") == bench.final_adapter("every"));
}

#[test]
fn a_latest_adapter_that_lags_behind_the_journal_is_used_with_a_warning() {
    let bench = Bench::new();
    bench
        .up("r", &["--set", "run.steps=4", "--set", "run.keep_every=1"])
        .finish()
        .summary();
    let sample = || {
        bench
            .run(&["sample", "runs/r@latest", "--max-tokens", "1", "say 3"])
            .stderr
    };
    assert!(!sample().contains("has trained"));

    let latest = bench.path("runs/r/adapters/latest");
    // In a run that has ended, even one step is a lag.
    for step in [3, 1] {
        fs::remove_file(&latest).unwrap();
        std::os::unix::fs::symlink(format!("{step:06}"), &latest).unwrap();
        let said = sample();
        let warning = format!("of step {step}, but the run has trained 4 steps");
        assert!(said.contains(&warning), "{said}");
    }

    for (name, key) in [("next", "lora.init_from"), ("student", "teacher.adapter")] {
        let adapter = format!("{key}=runs/r@latest");
        let name = format!("--set=run.name={name}");
        let ended = bench.run(&[
            "up",
            "run.toml",
            &name,
            "--set=run.steps=1",
            "--set",
            &adapter,
        ]);
        let said = ended.stdout + &ended.stderr;
        assert!(said.contains("using runs/r@latest: step 1 of 4"), "{said}");
        assert!(said.contains("but the run has trained 4 steps"), "{said}");
    }
}

#[test]
fn damaged_checkpoints_are_named_on_the_terminal_in_the_status_and_on_the_page() {
    let bench = Bench::new();
    // Without this adapter, the steps can't be replayed from the start.
    let first = bench.up("first", &["--set", "run.steps=1"]);
    first.finish().summary();
    let from_first = "lora.init_from=runs/first/adapters/latest";
    bench
        .up("hurt", &["--set", "run.steps=3", "--set", from_first])
        .finish()
        .summary();
    fs::remove_dir_all(bench.path("runs/first")).unwrap();
    let cut =
        |checkpoint: &PathBuf| fs::write(checkpoint.join("optimizer.safetensors"), "cut").unwrap();
    let resume = |steps: &str| {
        let mut command = tina();
        command.current_dir(bench.path("."));
        command.args([
            "up",
            "run.toml",
            "--resume",
            "--set",
            "run.name=hurt",
            "--set",
            steps,
        ]);
        Bench::launch(command, bench.path("runs/hurt")).finish()
    };
    let shown = || {
        [
            printed(&bench, &["status", "hurt"]),
            printed(&bench, &["run", "report", "hurt", "--json"]),
        ]
    };
    cut(&checkpoints(&bench, "runs/hurt").pop().unwrap());
    let ended = resume("run.steps=4");
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    for text in shown().iter().chain([&ended.stdout]) {
        assert!(
            text.contains("optimizer.safetensors: its content") && text.contains("steps after 2"),
            "{text}"
        );
    }

    let whole = checkpoints(&bench, "runs/hurt")
        .pop()
        .unwrap()
        .join("optimizer.safetensors");
    let bytes = fs::read(&whole).unwrap();
    checkpoints(&bench, "runs/hurt").iter().for_each(cut);
    let ended = resume("run.steps=6");
    assert_eq!(ended.status, Some(1), "{}", ended.stdout);
    for text in shown().iter().chain([&ended.stderr]) {
        assert!(
            text.contains("can't resume from any checkpoint")
                && text.contains("failed") | text.contains("error"),
            "{text}"
        );
        assert!(
            !text.contains("--resume goes on") && !text.contains("--resume continues"),
            "{text}"
        );
    }
    // After a successful resume, the run is no longer shown as failed.
    fs::write(whole, bytes).unwrap();
    assert_eq!(resume("run.steps=6").status, Some(0));
    assert!(shown().iter().all(|text| !text.contains("failed")));
}

#[test]
fn a_damaged_adapter_and_a_start_that_begins_anew_are_named() {
    let bench = Bench::new();
    let mut waiting = bench.coordinator("early");
    waiting.address();
    waiting.signal("INT");
    waiting.finish();
    let again = printed(
        &bench,
        &[
            "up",
            "run.toml",
            "--set",
            "run.name=early",
            "--set",
            "run.steps=1",
        ],
    );
    assert!(
        again.contains("completed no steps, so it starts from scratch"),
        "{again}"
    );

    fs::write(
        bench.path("runs/early/adapters/000001/adapter_model.safetensors"),
        "cut",
    )
    .unwrap();
    let mut sample = tina();
    sample
        .current_dir(bench.path("."))
        .args(["sample", "early", "hi"]);
    let error = String::from_utf8(sample.output().unwrap().stderr).unwrap();
    assert!(
        error.contains("adapter_model.safetensors: not a safetensors file"),
        "{error}"
    );
}
