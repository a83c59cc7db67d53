//! Tests `TINA_TEST_GPU` by running tests of this executable, with the emulator as the machine's driver.
#![cfg(target_os = "linux")]

use std::{env, process::Command};

use tina_gpu_emulator::library_path;

const FOR_ANY_GPU: [&str; 2] = ["rows::embedding_rows", "sampling::tokens_that_a_grammar"];

fn tests_on_a_real_gpu() -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(FOR_ANY_GPU)
        .env("TINA_TEST_GPU", "real")
        .env("LD_LIBRARY_PATH", library_path().unwrap());
    command
}

#[track_caller]
fn assert_fails_with(command: &mut Command, parts: &[&str]) {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success(), "{text}");
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn every_test_runs_and_one_that_needs_the_emulator_fails() {
    assert_fails_with(
        tests_on_a_real_gpu().arg("loads::"),
        &["2 passed; 1 failed", "doesn't run on a real GPU"],
    );
}

#[test]
fn the_emulator_does_not_replace_a_missing_gpu() {
    let mut command = tests_on_a_real_gpu();
    command
        .env_remove("LD_LIBRARY_PATH")
        .env("CUDA_VISIBLE_DEVICES", "");
    assert_fails_with(&mut command, &["0 passed; 2 failed"]);
}

#[test]
fn a_misspelt_switch_is_an_error() {
    assert_fails_with(
        tests_on_a_real_gpu().env("TINA_TEST_GPU", "1"),
        &["0 passed; 2 failed", "set it to `real`"],
    );
}
