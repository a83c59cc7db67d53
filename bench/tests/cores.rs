//! Runs `tina-bench cores` on a tiny model. It starts `tina`, so run these tests with `--workspace`.
#![cfg(test)]

use std::{
    fs,
    process::{Command, Output},
};

use serde_json::Value;
use tempfile::TempDir;
use tina_test_support::python_or_skip;

fn model_cores(arguments: &[&str]) -> (TempDir, Output) {
    let folder = tempfile::tempdir().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/tiny");
    let mut write_run = Command::new("python3");
    write_run.arg(script).arg(folder.path()).arg("96");
    assert!(write_run.status().unwrap().success());

    let output = Command::new(env!("CARGO_BIN_EXE_tina-bench"))
        .args(["cores", "tiny.toml", "--bandwidth=1", "--json=report.json"])
        .args(arguments)
        .current_dir(folder.path())
        .env("TINA_CACHE", folder.path().join("cache"))
        .output()
        .unwrap();
    (folder, output)
}

#[test]
#[cfg_attr(not(unix), ignore = "needs Unix: a clock that processes share")]
fn a_run_is_modelled_on_any_cores_and_measured_on_those_that_exist() {
    if !python_or_skip() {
        return;
    }
    let worker = "--set=rollout.workers=[{device='cpu'}]";
    let (folder, output) = model_cores(&[worker, "--cores=1,500", "--steps=24"]);
    assert!(output.status.success(), "{output:?}");
    let report = fs::read_to_string(folder.path().join("report.json")).unwrap();
    let report: Value = serde_json::from_str(&report).unwrap();
    let number = |path: &str| report.pointer(path).and_then(Value::as_f64).expect(path);

    assert_eq!(number("/rows/0/seconds"), number("/rows/0/work_seconds"));
    assert!(number("/rows/0/measured_seconds") > 0.0 && number("/one_core_seconds") > 0.0);

    assert_eq!(number("/rows/1/cores"), 500.0);
    assert!(report["rows"][1]["measured_seconds"].is_null());
    assert!(number("/rows/1/loops") > 100.0, "{report}");
    assert!(number("/rows/1/seconds") > number("/rows/1/serial_seconds"));
    assert!(number("/rows/1/seconds_with_bandwidth") > number("/rows/1/seconds"));
    let place = report["rows"][1]["limits"][0]["place"].as_str().unwrap();
    assert!(place.contains(".rs:"), "{place}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(place));
}

#[test]
fn a_run_of_several_computing_processes_is_refused() {
    if !python_or_skip() {
        return;
    }
    let (_, output) = model_cores(&["--set=rollout.workers=[{device='cpu'},{device='cpu'}]"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("share one process"),
        "{error}"
    );
}
