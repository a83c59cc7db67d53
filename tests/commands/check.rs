//! Tests the warnings of `tina check` on settings that are valid.

use std::fs;

use crate::fixtures::Bench;

const K1_IN_THE_LOSS: [&str; 3] = [
    "--set=run.name=r",
    "--set=algorithm.kl_beta=0.04",
    "--set=algorithm.kl_estimator=k1",
];
const WARNING: &str = "has an expected gradient of 0 in the loss";

fn check_warnings(bench: &Bench, further_keys: &[&str]) -> String {
    let check = bench.run(&[&["check", "run.toml"], &K1_IN_THE_LOSS[..], further_keys].concat());
    assert_eq!(check.status, Some(0), "{}", check.stderr);
    check.stderr
}

#[test]
fn k1_gets_a_warning_only_if_it_is_in_the_loss() {
    let bench = Bench::new();
    let warnings = check_warnings(&bench, &[]);
    assert!(warnings.contains(WARNING), "{warnings}");

    for remedy in [
        "--set=algorithm.kl_estimator=k2",
        "--set=algorithm.kl_estimator=k3",
        "--set=algorithm.kl_in=reward",
        "--set=algorithm.kl_beta=0",
    ] {
        assert_eq!(check_warnings(&bench, &[remedy]), "", "{remedy}");
    }
}

#[test]
fn a_run_with_k1_in_the_loss_trains_and_repeats_the_warning() {
    let bench = Bench::new();
    let keys = [&K1_IN_THE_LOSS[..], &["--set=run.steps=1"]].concat();
    bench.up("r", &keys).finish().summary();

    let warnings = fs::read_to_string(bench.path("runs/r/warnings.txt")).unwrap();
    assert!(warnings.contains(WARNING), "{warnings}");
}
