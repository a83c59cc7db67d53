//! Tests sweeps with `data.pass_rate`, whose runs share one measurement.

use std::fs;

use super::{GATED, hold, release, report, start, sweep};
use crate::fixtures::Bench;

#[test]
fn parallel_runs_wait_for_the_pass_rates_that_one_of_them_measures() {
    let bench = Bench::new();
    let options = "--set run.steps=1 --set data.pass_rate=[0.1,0.9] --device cpu,cpu \
                   --vary learner.lr=0.01,0.02 --json";
    let count_in_logs = |words: &str| -> usize {
        let logs = ["0.01", "0.02"].map(|lr| format!("runs/t-sweep/logs/learner.lr={lr}.log"));
        let read = |log: &String| fs::read_to_string(bench.path(log)).unwrap_or_default();
        logs.iter()
            .map(|log| read(log).matches(words).count())
            .sum()
    };
    hold(&bench);
    let mut running = start(&bench, &format!("{options} {GATED}"));
    running.wait("a waiting run", |_| {
        count_in_logs("waiting for another process") == 1
    });
    release(&bench);
    running.finish().summary();
    let measurements = fs::read_dir(bench.path("runs/t-sweep/pass-rates")).unwrap();
    assert_eq!(measurements.count(), 1);
}

#[test]
fn epochs_count_the_examples_that_the_pass_rates_keep() {
    let bench = Bench::new();
    // Without the filter, the 16 training examples would give 12 steps.
    let options = "--set run.steps=99 --set data.epochs=3 --set data.pass_rate=[0.4,0.6] \
                   --vary learner.lr=0.01,0.02 --halving";
    let found = report(&bench, options);
    let [best, other] = [0, 1].map(|at| &found["settings"][at]["runs"][0]);
    let steps = best["step"].as_u64().unwrap();
    assert!((4..10).contains(&steps), "{found}");
    assert_eq!(other["step"], steps.div_ceil(3), "{found}");

    let config = fs::read_to_string(bench.path("runs/t-sweep/winner.toml")).unwrap();
    assert!(config.contains(&format!("\nsteps = {steps}\n")), "{config}");
    bench.run(&["up", "runs/t-sweep/winner.toml"]).summary();
    let winner = format!("t-sweep/{}", best["name"].as_str().unwrap());
    assert!(bench.final_adapter("t-sweep-winner") == bench.final_adapter(&winner));

    let again = sweep(&bench, options);
    assert!(
        again.status == Some(0) && !again.stderr.contains("training to"),
        "{}",
        again.stderr
    );
}
