//! Runs a few sequences of the random lifecycle test, which `tests/README.md` describes.
#![cfg(target_os = "linux")]

use std::{path::Path, process::Command};

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_random_stops_resumes_and_forks_keep_the_invariants() {
    play(&["0..4"]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_one_changed_input_gives_the_result_of_a_fresh_run_or_a_refusal() {
    play(&["--one-change", "0..12"]);
}

fn play(arguments: &[&str]) {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let output = Command::new("python3")
        .arg("-B")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/lifecycle"))
        .args(arguments)
        .args(["--jobs", "2"])
        .env("TINA", env!("CARGO_BIN_EXE_tina"))
        .output()
        .unwrap();

    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
