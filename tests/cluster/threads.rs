//! How many CPU threads the processes of a run use, and that this changes no result.

use std::{collections::BTreeSet, fs, process::Command};

use tina_model::kernels::thread_pool::{THREADS_VARIABLE, available_cpus};

use crate::fixtures::{Bench, ENDLESS, Ended, Up};

const POOL_GREW: &str = "started a compute thread threads=";
const GOT_SHARE: &str = "got a share of the CPU threads threads=";

/// Returns `tina up` with logs that show the threads. The fixture sets `RAYON_NUM_THREADS=1`.
fn command(bench: &Bench, name: &str, settings: &[&str]) -> Command {
    let mut command = bench.command("up", name);
    command.args(settings.iter().flat_map(|one| ["--set", one]));
    command.env(
        "TINA_LOG",
        "info,tina_kernels=debug,tina::cpu_threads=debug",
    );
    command
}

fn start(bench: &Bench, name: &str, command: Command) -> Up {
    Bench::launch(command, bench.path("runs").join(name))
}

fn log(bench: &Bench, name: &str, process: &str) -> String {
    fs::read_to_string(bench.path(&format!("runs/{name}/logs/{process}.log"))).unwrap_or_default()
}

/// Returns the numbers that follow `words` at the ends of lines.
fn numbers(log: &str, words: &str) -> Vec<usize> {
    let number = |line: &str| line.split_once(words)?.1.parse().ok();
    log.lines().filter_map(number).collect()
}

/// A thread starts only when a loop has a task for it, so this is the width of the widest loop.
fn most_threads(log: &str) -> usize {
    numbers(log, POOL_GREW).into_iter().max().unwrap_or(1)
}

#[test]
fn one_three_and_sixty_four_threads_train_the_same_adapter() {
    let bench = Bench::new();
    bench.write_model([256, 768, 8, 4]);
    let mut adapters = BTreeSet::new();
    for threads in [1, 3, 64] {
        let (name, key) = (format!("on-{threads}"), format!("run.threads={threads}"));
        let settings = [
            key.as_str(),
            "run.steps=2",
            "algorithm.prompts_per_step=4",
            "algorithm.kl_beta=0.04",
            "learner.lr=1e-3",
            "learner.micro_batch_tokens=512",
            "eval.examples=0",
        ];
        start(&bench, &name, command(&bench, &name, &settings))
            .finish()
            .summary();

        assert_eq!(most_threads(&log(&bench, &name, "learner")), threads);
        let steps = bench.steps(&name);
        assert_eq!(steps.len(), 2);
        for step in steps {
            let learner = step.learner.unwrap();
            assert!(learner.tokens_trained() > 0);
            assert_eq!(learner.logprob_diff_max(), 0.0, "{threads} threads");
        }
        adapters.insert(bench.final_adapter(&name));

        let messages = log(&bench, &name, "coordinator");
        assert!(messages.contains(&format!("computes with {threads} thread")));
        let warns = messages.contains("will slow each other down");
        assert_eq!(warns, threads > available_cpus(), "{messages}");
        let overrides = messages.contains("overrides RAYON_NUM_THREADS=1");
        assert_eq!(overrides, threads != 1, "{messages}");
    }
    assert_eq!(adapters.len(), 1);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_local_processes_divide_the_threads_and_others_keep_their_own() {
    let bench = Bench::new();
    let settings = [
        "run.threads=6",
        "rollout.share_model=false",
        "rollout.workers=[{device='cpu'},{device='cpu'}]",
    ];
    let mut command = command(&bench, "r", &settings);
    command.args(ENDLESS);
    let mut up = start(&bench, "r", command);
    let shares = |process: &str| numbers(&log(&bench, "r", process), GOT_SHARE);

    // An idle learner has 2 threads while both workers compute, and all of them for its update.
    up.wait_for("shares of three processes", |_| {
        let learner = shares("learner");
        let mut later = learner.iter().skip_while(|share| **share != 2);
        later.any(|share| *share == 6) && shares("worker-0").contains(&3)
    });

    let scaled = bench.run(&["control", "scale", "r", "--device", "cpu,cpu,cpu"]);
    assert_eq!(scaled.status, Some(0), "{}", scaled.stderr);
    up.wait_for("shares of four processes", |_| {
        shares("worker-2").contains(&2) && shares("learner").contains(&1)
    });

    let _worker = bench.join(&mut up, "rollout-worker", 2);
    up.wait_for("the worker that was started by hand", |status| {
        let mut devices = status.workers.iter().flat_map(|worker| &worker.device);
        devices.any(|device| device.threads == 2)
    });
    assert!(bench.joined_log().contains("2 threads (RAYON_NUM_THREADS)"));
}

#[test]
fn the_variable_holds_for_each_process_and_a_resume_may_set_the_key() {
    let bench = Bench::new();
    let settings = ["run.steps=1", "rollout.share_model=false"];
    let mut first = command(&bench, "r", &settings);
    first.env(THREADS_VARIABLE, "2");
    start(&bench, "r", first).finish().summary();
    for process in ["learner", "worker-0"] {
        let log = log(&bench, "r", process);
        assert!(log.contains("2 threads (RAYON_NUM_THREADS)"), "{log}");
        assert!(!log.contains(GOT_SHARE), "{log}");
    }
    let stored = fs::read_to_string(bench.path("runs/r/config.toml")).unwrap();
    assert!(!stored.contains("threads"), "{stored}");

    let mut resumed = command(&bench, "r", &["run.steps=2", "run.threads=3"]);
    resumed.arg("--resume");
    start(&bench, "r", resumed).finish().summary();
    assert_eq!(numbers(&log(&bench, "r", "learner"), GOT_SHARE), [3]);
}

#[test]
fn a_malformed_variable_is_reported_and_stops_nothing() {
    let bench = Bench::new();
    let mut command = bench.command("check", "r");
    let ended = Ended::wait_for(command.env(THREADS_VARIABLE, "many"));
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    let warning = r#"warning: RAYON_NUM_THREADS is "many""#;
    assert!(ended.stderr.contains(warning), "{}", ended.stderr);
}
