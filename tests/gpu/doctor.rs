//! Tests `tina doctor --full` with a tiny model, on healthy and on spoilt GPUs.

use std::{fs, process::Command};

use serde_json::Value;

use super::real_size::largest_in_self_test;
use crate::fixtures::{Bench, FOR_GPUS, tina};

/// These options make the run small, and let a random model learn in a few steps.
pub(super) const SMALL: &str = "--model=model --set=sampling.max_tokens=8 --set=learner.lr=2e-2 \
    --set=lora.rank=4 --set=algorithm.completions_per_prompt=4 --set=learner.micro_batch_tokens=128";

fn bench() -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    fs::create_dir(bench.path("tmp")).unwrap();
    bench
}

fn doctor(bench: &Bench) -> Command {
    let mut command = tina();
    command
        .current_dir(bench.path(""))
        .args(["doctor", "--full", "--json"])
        .args(SMALL.split(' '))
        .env("HF_HUB_OFFLINE", "1")
        .env("TINA_PYTHON", bench.path("no-python"))
        .env("TMPDIR", bench.path("tmp"));
    command
}

struct Report {
    json: Value,
    progress: String,
}

impl Report {
    /// Runs the command, and checks that its report names nothing private.
    fn new(bench: &Bench, command: &mut Command, status: i32) -> Self {
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let progress = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(status), "{text}\n{progress}");
        for secret in [bench.path("").to_str().unwrap(), "127.0.0.1"] {
            assert!(!text.contains(secret), "{text}");
        }

        let json: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(json["ok"], status == 0);
        Self { json, progress }
    }

    fn check(&self, name: &str, status: &str) -> &Value {
        let mut checks = self.json["checks"].as_array().unwrap().iter();
        let check = checks.find(|check| check["name"] == name);
        let check = check.unwrap_or_else(|| panic!("no {name}: {}", self.json));
        assert_eq!(check["status"], status, "{check}");
        check
    }

    fn detail(&self, name: &str, status: &str) -> &str {
        self.check(name, status)["detail"].as_str().unwrap()
    }

    fn figure(&self, name: &str, figure: &str) -> Option<f64> {
        self.check(name, "ok")["figures"][figure].as_f64()
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_two_healthy_gpus_train_until_the_reward_rises() {
    let bench = bench();
    let report = Report::new(&bench, doctor(&bench).arg("--set=run.dir=kept"), 0);
    let training = report.detail("training", "ok");
    assert!(training.contains("on cuda:0 (") && training.contains("and cuda:1 ("));
    assert!(report.figure("training", "reward_latest") > report.figure("training", "reward_first"));
    for name in ["cuda:0 real size", "cuda:1 real size"] {
        for part in ["decoding", "forward", "finite_differences"] {
            let share = report.figure(name, part).unwrap();
            assert!((0.0..1.0).contains(&share), "{name}: {part}: {share}");
        }
    }
    for name in ["sampling time", "training time", "step time"] {
        for figure in ["seconds", "forecast_seconds"] {
            assert!(report.figure(name, figure) > Some(0.0), "{name}: {figure}");
        }
    }

    let log = fs::read_to_string(bench.path("kept/doctor/logs/learner-rank-1.log")).unwrap();
    assert!(log.contains("share of a gradient is done"), "{log}");
    bench.assert_no_gpu_faults();
}

#[test]
fn without_a_gpu_the_cpu_trains_and_nothing_is_left_behind() {
    let bench = bench();
    let mut command = doctor(&bench);
    command.env("TINA_GPU_EMULATOR_GPUS", "0");
    command.env("CUDA_VISIBLE_DEVICES", "");
    let report = Report::new(&bench, &mut command, 0);
    assert!(report.detail("training", "ok").contains("on cpu ("));
    assert!(report.figure("step time", "seconds") > Some(0.0));
    assert_eq!(report.figure("step time", "forecast_seconds"), None);
    assert_eq!(fs::read_dir(bench.path("tmp")).unwrap().count(), 0);
    assert!(!bench.path("runs").exists());
}

#[test]
fn a_reward_that_stays_flat_fails_at_the_limit_and_keeps_the_logs() {
    let bench = bench();
    let mut command = doctor(&bench);
    command.args(["--device=cpu", "--set=learner.lr=1e-12"]);
    let report = Report::new(&bench, &mut command, 1);
    let detail = report.detail("training", "failed");
    assert!(detail.contains("didn't rise") && detail.contains("in 40 steps"));

    let (_, rest) = report.progress.split_once("logs are in ").unwrap();
    let logs = rest.lines().next().unwrap();
    assert!(fs::exists(format!("{logs}/learner.log")).unwrap());
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_gpu_that_fails_its_self_test_is_not_trained_on() {
    let bench = bench();
    let mut command = doctor(&bench);
    command.env("TINA_GPU_EMULATOR_SPOIL", "silu_and_mul_backward:sign");
    let report = Report::new(&bench, &mut command, 1);
    let detail = report.detail("cuda:1 self-test", "failed");
    assert!(detail.contains("`silu_and_mul_backward`"), "{detail}");
    assert!(detail.contains("--set model.backend=torch"), "{detail}");
    report.check("training", "warning");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn training_on_the_cpu_does_not_hide_a_driver_that_is_too_old() {
    let bench = bench();
    let mut command = doctor(&bench);
    let report = Report::new(&bench, command.env("TINA_GPU_EMULATOR_DRIVER", "11080"), 1);
    let detail = report.detail("cuda:0 real size", "failed");
    assert!(detail.contains("made for CUDA 11.8") && detail.contains("pip install torch"));
    report.check("training", "warning");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_defect_beyond_the_self_tests_sizes_is_named_before_training() {
    let bench = bench();
    let rows = largest_in_self_test(&bench, "bf16", "sample_tokens");
    let spoil = format!("sample_tokens:index:from={rows}");
    let mut command = doctor(&bench);
    command.arg("--set=algorithm.completions_per_prompt=8");
    let report = Report::new(&bench, command.env("TINA_GPU_EMULATOR_SPOIL", spoil), 1);
    for device in ["cuda:0", "cuda:1"] {
        report.check(&format!("{device} self-test"), "ok");
        let detail = report.detail(&format!("{device} real size"), "failed");
        assert!(detail.contains("token sampling"), "{detail}");
    }
    report.check("training", "warning");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_warnings_of_the_real_size_check_and_of_the_run_are_reported() {
    let bench = bench();
    let mut command = doctor(&bench);
    command.args(["--device=cuda:0", "--set=run.steps=1"]);
    command.env("TINA_GPU", "no-self-test");
    // One step is too few to show a trend.
    let report = Report::new(&bench, &mut command, 1);
    for name in ["cuda:0 warning", "run warning"] {
        let detail = report.detail(name, "warning");
        assert_eq!(detail.matches("self-test off").count(), 1, "{detail}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_pytorch_backend_is_checked_instead_of_tinas_own_kernels() {
    let bench = bench();
    for (device, check) in [
        (None, "torch:cuda:1 real size"),
        (Some("--device=cuda:1"), "torch:cuda:1 self-test"),
    ] {
        let mut command = doctor(&bench);
        command.arg("--set=model.backend=torch").args(device);
        let report = Report::new(&bench, &mut command, 1);
        let detail = report.detail(check, "failed");
        assert!(detail.contains("pip install torch"), "{detail}");
        assert!(!report.json.to_string().contains("\"cuda:1 self-test"));
    }
}

#[test]
fn the_model_is_chosen_only_with_its_own_option() {
    let bench = bench();
    let mut command = doctor(&bench);
    let output = command.arg("--set=model.source=model").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success(), "{error}");
    assert!(error.contains("use `--model SOURCE`"), "{error}");
}
