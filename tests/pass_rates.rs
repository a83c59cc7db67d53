//! Tests what is sampled before training: the pass rates of `data.pass_rate`, and `tina try`.

use std::fs;

use crate::support::{Bench, tina};

const FILTERED: [&str; 4] = ["--set", "data.pass_rate=[0.1,0.9]", "--set", "run.steps=1"];

#[test]
fn a_worker_with_a_join_file_measures_the_pass_rates_and_stays_for_the_run() {
    let bench = Bench::new();
    let joinable =
        "--join-file worker.join --set cluster.advertise=127.0.0.1 --set rollout.workers=[]";
    let options: Vec<&str> = joinable.split(' ').chain(FILTERED).collect();
    let mut up = bench.up("open", &options);
    up.wait("the join file", |_| bench.path("worker.join").exists());

    // The config has port 0, so the run would otherwise get another port than the measurement.
    let mut worker = tina();
    worker
        .current_dir(bench.path("."))
        .args(["rollout-worker", "--join", "worker.join"]);
    let _worker = bench.spawn_role(worker);
    assert_eq!(up.finish().summary()["steps"], 1);
}

#[test]
fn a_run_keeps_its_pass_rates_when_a_key_changes_that_may_change_on_resume() {
    let bench = Bench::new();
    let up = |more: &[&str]| {
        let options = [&FILTERED[..], &["--set", "eval.every=5"], more].concat();
        bench.up("r", &options).finish().summary()
    };
    up(&[]);
    fs::remove_dir_all(bench.path("runs/pass-rates")).unwrap();

    let resumed = up(&[
        "--resume",
        "--set",
        "run.steps=2",
        "--set",
        "eval.patience=9",
    ]);
    assert_eq!(resumed["steps"], 2);
    assert!(!bench.path("runs/pass-rates").exists());
}

#[test]
fn a_trial_shows_the_rewards_and_no_empty_reference_answer() {
    let bench = Bench::new();
    let rows: String = (0..12)
        .map(|at| format!("{{\"question\": \"say {at}\", \"answer\": \"\"}}\n"))
        .collect();
    fs::write(bench.path("problems.jsonl"), rows).unwrap();
    let report = bench.try_out(&[]);
    let mean = report["mean_rewards"]["regex"].as_f64().unwrap();
    assert!((mean - report["right"]["value"].as_f64().unwrap()).abs() < 1e-9);

    let shown = bench
        .run(&["try", "run.toml", "--set", "run.name=r"])
        .stdout;
    for words in [
        &format!("Mean reward: regex {mean:.3}"),
        "reward: regex 1.000",
        "reward: regex 0.000",
    ] {
        assert!(shown.contains(words), "{shown}");
    }
    assert!(!shown.contains("reference answer:"), "{shown}");
}
