//! Tests runs on the PyTorch backend. Those that need PyTorch are ignored by default; `.ci/torch`
//! runs them.

use std::{env, fs, os::unix::fs::PermissionsExt as _, process::Command};

use serde_json::{Value, json};
use tina_model::gpu_plan::CONTEXT;
use tina_proto::v1::Phase;

use crate::fixtures::{Bench, ENDLESS, Up, signal, tina};

const ON_TORCH: [&str; 2] = ["--device", "torch:cpu"];
const IN_F16: &str = "--set=model.dtype=f16";
const KILLED: &str = "the PyTorch process has ended: it was killed";

/// Changes entries of the model's `config.json`.
fn edit_model(bench: &Bench, changes: &Value) {
    let path = bench.path("model/config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    fs::write(path, config.to_string()).unwrap();
}

/// Helium has the tensors of Llama, but Tina doesn't know it.
fn bench_with_unknown_family() -> Bench {
    let bench = Bench::new();
    edit_model(&bench, &json!({"model_type": "helium", "head_dim": 8}));
    bench
}

fn up(bench: &Bench, device: &str) -> Command {
    let mut command = tina();
    command.current_dir(bench.path("")).args([
        "up",
        "run.toml",
        "--set=run.name=refused",
        "--device",
        device,
    ]);
    command
}

fn error_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let error = String::from_utf8_lossy_owned(output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    error
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn kill_child_of(process: u32) {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let lists = threads.map(|thread| {
        fs::read_to_string(thread.unwrap().path().join("children")).unwrap_or_default()
    });
    signal(lists.collect::<String>().trim().parse().unwrap(), "KILL");
}

fn final_weights(bench: &Bench, run: &str) -> Vec<f32> {
    let tensors =
        candle_core::safetensors::load_buffer(&bench.final_adapter(run), &candle_core::Device::Cpu)
            .unwrap();
    let sorted: std::collections::BTreeMap<_, _> = tensors
        .into_iter()
        .filter(|(name, _)| name.contains("lora_B"))
        .collect();
    sorted
        .values()
        .flat_map(|tensor| tensor.flatten_all().unwrap().to_vec1::<f32>().unwrap())
        .collect()
}

#[test]
fn without_pytorch_each_refusal_says_how_to_get_it() {
    let bench = bench_with_unknown_family();
    for device in ["cpu", "torch:cpu"] {
        let error = error_of(up(&bench, device).env("TINA_PYTHON", bench.path("no-python")));
        assert!(
            error.contains("torch:cpu") && error.contains("pip install torch"),
            "{error}"
        );
    }
}

#[test]
fn f16_on_a_native_device_is_refused_before_the_run_starts() {
    let bench = Bench::new();
    let error = error_of(up(&bench, "cpu").arg(IN_F16));
    assert!(error.contains("learner.device is cpu"), "{error}");
    assert!(error.contains("--set model.backend=torch"), "{error}");
    assert!(!bench.path("runs/refused/logs/learner.log").exists());
}

#[test]
#[ignore = "needs PyTorch"]
fn two_ranks_in_f16_take_the_native_step_and_the_run_is_usable_without_pytorch() {
    let bench = Bench::new();
    // The model's logits are far apart or equal, so rounding changes no sampled token.
    bench.write_dice_weights();
    let one_step = ["--set=run.steps=1", "--set=learner.eps=1e-2"];
    bench.up("native", &one_step).finish().summary();
    let in_f16 = ["--set=model.backend=torch", IN_F16, "--set=learner.ranks=2"];
    bench
        .up("half", &[&one_step[..], &in_f16].concat())
        .finish()
        .summary();

    let expected = final_weights(&bench, "native");
    let found = final_weights(&bench, "half");
    let error: f32 = expected
        .iter()
        .zip(found)
        .map(|(a, b)| (a - b).powi(2))
        .sum();
    let size: f32 = expected.iter().map(|a| a * a).sum();
    assert!((error / size).sqrt() < 0.01, "{error} of {size}");

    let run = bench.path("runs/half");
    assert_eq!(tina_run::messages::warnings(&run), Vec::<String>::new());
    output_of(
        tina()
            .env("TINA_PYTHON", bench.path("no-python"))
            .args(["sample", "--max-tokens=4"])
            .arg(&run)
            .arg("say 1"),
    );
}

/// Gives `~` an embedding beyond the range of f16. No prompt has it, but the random model samples it.
fn overflow_on_a_sampled_token(bench: &Bench) {
    let file = bench.path("model/model.safetensors");
    let mut weights = candle_core::safetensors::load(&file, &candle_core::Device::Cpu).unwrap();
    let embedding = weights.get_mut("model.embed_tokens.weight").unwrap();
    let mut rows = embedding.to_vec2::<f32>().unwrap();
    rows.last_mut().unwrap()[0] = 1e5;
    *embedding = candle_core::Tensor::new(rows, &candle_core::Device::Cpu).unwrap();
    candle_core::safetensors::save(&weights, file).unwrap();
}

/// Two ranks share their process with a worker. The third has none that could report for it.
#[test]
#[ignore = "needs PyTorch"]
fn every_process_of_a_pipelined_run_falls_back_to_f32_and_tells_the_user() {
    let bench = Bench::new();
    overflow_on_a_sampled_token(&bench);
    let options = [
        "--set=model.backend=torch",
        IN_F16,
        "--set=algorithm.max_staleness=2",
        "--set=learner.ranks=3",
        "--set=rollout.workers=[{device='cpu'}, {device='cpu'}]",
    ];
    let mut run = bench.up("overflow", &[&options[..], &ENDLESS].concat());
    let status = run.wait_for("three fallbacks", |status| status.warnings.len() >= 3);
    run.wait_for_step(status.step + 2);
    run.signal("INT");
    run.finish().summary_of_stopped();

    let warnings = tina_run::messages::warnings(&bench.path("runs/overflow"));
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for warning in &warnings {
        assert!(warning.contains("now computes it in f32"), "{warning}");
    }
    let all = warnings.join("\n");
    assert!(all.contains("(in sampling)"), "{all}");
    assert!(all.contains("on another rank"), "{all}");
    for step in bench.steps("overflow") {
        let metrics = step.learner.unwrap();
        assert!(
            !metrics.skipped() && metrics.grad_norm() > 0.0,
            "{metrics:?}"
        );
    }
}

/// The random numbers of sampling depend on the adapter's hash, which any rounding changes. So only
/// the first step can be compared.
#[test]
#[ignore = "needs PyTorch"]
fn a_mixed_cluster_takes_the_native_step_and_resumes_on_either_backend() {
    let bench = Bench::new();
    let one_step = ["--set=run.steps=1", "--set=learner.eps=1e-4"];
    bench.up("native", &one_step).finish().summary();
    let workers = "--set=rollout.workers=[{device='torch:cpu'}, {device='cpu'}]";
    bench
        .up("mixed", &[&ON_TORCH[..], &one_step, &[workers]].concat())
        .finish()
        .summary();
    let (expected, found) = (
        final_weights(&bench, "native"),
        final_weights(&bench, "mixed"),
    );
    let largest = expected
        .iter()
        .fold(0f32, |largest, value| largest.max(value.abs()));
    assert!(
        largest > 0.0
            && expected
                .iter()
                .zip(found)
                .all(|(a, b)| (a - b).abs() < 0.01 * largest)
    );

    for (run, device) in [("native", "torch:cpu"), ("mixed", "cpu")] {
        let before = bench.final_adapter(run);
        let options = [
            one_step[1],
            "--set=run.steps=3",
            "--resume",
            "--device",
            device,
        ];
        assert_eq!(bench.up(run, &options).finish().summary()["steps"], 3);
        assert_ne!(bench.final_adapter(run), before);
    }
}

#[test]
#[ignore = "needs PyTorch"]
fn native_and_pytorch_workers_sample_for_one_learner() {
    let bench = Bench::new();
    let workers = "--set=rollout.workers=[{device='cpu'}, {device='torch:cpu'}]";
    let mut run = bench.up("both", &[workers, "--set=run.steps=100000"]);
    run.wait_for("both workers to sample", |status| {
        status
            .workers
            .iter()
            .filter(|worker| worker.tokens_total > 0)
            .count()
            == 2
    });
    let step = run.status().unwrap().step;
    run.wait_for_step(step + 2);
    run.signal("INT");
    run.finish().summary_of_stopped();
}

#[test]
#[ignore = "needs PyTorch"]
fn a_worker_whose_pytorch_process_dies_says_why_and_is_restarted() {
    let bench = Bench::new();
    let mut run = bench.up(
        "worker",
        &[
            "--set=rollout.workers=[{device='torch:cpu'}]",
            "--set=run.steps=100000",
        ],
    );
    run.wait_for_step(1);
    kill_child_of(run.pids("rollout-worker")[0]);
    let step = run.status().unwrap().step;
    run.wait_for_step(step + 3);

    // While the learner is held up, the worker is idle. Its next call loads the new adapter.
    let learner = run.pids("learner")[0];
    signal(learner, "STOP");
    let waiting = run.wait_for("a batch", |status| status.phase() == Phase::Learning);
    kill_child_of(run.pids("rollout-worker")[0]);
    signal(learner, "CONT");
    run.wait_for_step(waiting.step + 3);
    run.signal("INT");
    run.finish().summary_of_stopped();
    let warnings = tina_run::messages::warnings(&bench.path("runs/worker")).join("\n");
    assert!(warnings.contains(KILLED), "{warnings}");
}

#[test]
#[ignore = "needs PyTorch"]
fn a_run_whose_learner_loses_its_pytorch_process_says_why_and_resumes() {
    let bench = Bench::new();
    let mut run = bench.up(
        "learner",
        &["--set=learner.device=torch:cpu", "--set=run.steps=100000"],
    );
    run.wait_for_step(1);
    kill_child_of(run.pids("learner")[0]);
    let ended = run.finish();
    assert!(ended.stderr.contains(KILLED), "{}", ended.stderr);
    let steps = bench.steps("learner").len() + 2;
    let resumed = bench.up(
        "learner",
        &["--resume", &format!("--set=run.steps={steps}")],
    );
    assert_eq!(resumed.finish().summary()["steps"], steps);
}

#[test]
#[ignore = "needs PyTorch"]
fn an_unknown_family_is_trained_evaluated_and_exported_with_pytorch() {
    let bench = bench_with_unknown_family();
    let error = error_of(&mut up(&bench, "cpu"));
    assert!(
        error.contains("`helium`") && error.contains("--device torch:cpu"),
        "{error}"
    );
    let short = [&ON_TORCH[..], &["--set=run.steps=2"]].concat();
    bench.up("first", &short).finish().summary();
    assert!(
        final_weights(&bench, "first")
            .iter()
            .any(|weight| *weight != 0.0)
    );

    let run = bench.path("runs/first");
    output_of(
        tina()
            .args(["eval", "--adapter=base,latest", "--max-tokens=4"])
            .arg(&run),
    );
    output_of(
        tina()
            .args(["sample", "--max-tokens=4"])
            .arg(&run)
            .arg("say 1")
            .args(ON_TORCH),
    );
    let export = |format: &[&str]| {
        let mut command = tina();
        command
            .arg("export")
            .arg(&run)
            .args(["--adapter=latest", "--overwrite", "--out"])
            .arg(bench.path("out"))
            .args(format);
        command
    };
    assert!(error_of(&mut export(&[])).contains("--format peft"));
    output_of(&mut export(&["--format", "peft"]));
    let initial = format!("--set=lora.init_from={}", bench.path("out").display());
    bench
        .up("second", &[&short[..], &[&initial]].concat())
        .finish()
        .summary();
}

#[test]
#[ignore = "needs PyTorch"]
fn the_code_of_a_model_runs_only_if_the_user_allows_it() {
    let bench = Bench::new();
    let classes = json!({"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"});
    edit_model(&bench, &json!({"model_type": "own", "auto_map": classes}));
    let mark = bench.path("has-run");
    let code = format!(
        "import transformers\nopen({mark:?}, 'w').close()\n\
         class Config(transformers.LlamaConfig):\n    model_type = 'own'\n\
         class Model(transformers.LlamaForCausalLM):\n    config_class = Config\n"
    );
    fs::write(bench.path("model/own.py"), code).unwrap();
    let modules = bench.path("modules").display().to_string();
    let error = error_of(up(&bench, "torch:cpu").env("HF_MODULES_CACHE", &modules));
    assert!(
        error.contains("TINA_TRUST_REMOTE_CODE=1") && !mark.exists(),
        "{error}"
    );

    let environment = [
        ("TINA_TRUST_REMOTE_CODE", "1"),
        ("HF_MODULES_CACHE", &modules),
    ];
    bench
        .up_with(
            "trusted",
            &[&ON_TORCH[..], &["--set=run.steps=1"]].concat(),
            &environment,
        )
        .finish()
        .summary();
    assert!(mark.exists());
}

#[test]
#[ignore = "needs PyTorch"]
fn the_doctor_tests_pytorch_and_a_missing_device_is_named() {
    let report = output_of(tina().arg("doctor").args(ON_TORCH));
    assert!(report.contains("torch-cpu-f32: passed"), "{report}");
    let error = error_of(&mut up(&Bench::new(), "torch:cuda:99"));
    assert!(
        error.contains("finds no device cuda:99 here, only torch:cpu"),
        "{error}"
    );
}

/// A `TINA_PYTHON` that runs the code in `RUNNER_PATCH` before the runner serves its first call.
const PATCHING_PYTHON: &str = r#"#!/usr/bin/env python3
import os, sys
patch = os.environ["RUNNER_PATCH"]
arguments = [text.replace("package.main.serve(", patch + "package.main.serve(") for text in sys.argv[1:]]
os.execvp(os.environ["REAL_PYTHON"], [os.environ["REAL_PYTHON"], *arguments])
"#;

fn up_with_patch(bench: &Bench, name: &str, options: &[&str], patch: &str) -> Up {
    let python = bench.path("python");
    fs::write(&python, PATCHING_PYTHON).unwrap();
    fs::set_permissions(&python, fs::Permissions::from_mode(0o755)).unwrap();
    let real_python = env::var("TINA_PYTHON").unwrap_or("python3".to_owned());
    let environment = [
        ("TINA_PYTHON", python.to_str().unwrap()),
        ("REAL_PYTHON", &real_python),
        ("RUNNER_PATCH", patch),
    ];
    bench.up_with(name, options, &environment)
}

/// The CPU reports the memory of a GPU. A training pass fails there while a KV cache exists, and
/// always before the first preemption.
const SMALL_GPU: &str = r#"
class SmallGpu(package.calls.Calls):
    has_preempted = False
    def memory(self):
        return {"free": GPU_BYTES, "total": GPU_BYTES}
    def preempt_sequences(self):
        self.has_preempted = True
        super().preempt_sequences()
    def forward(self, **arguments):
        if arguments["saved_layers"] is not None and (self.sampler.running or not self.has_preempted):
            raise MemoryError()
        super().forward(**arguments)
package.main.Calls = SmallGpu
"#;

#[test]
#[ignore = "needs PyTorch"]
fn a_pipelined_worker_leaves_room_for_the_learner_and_is_preempted_if_that_is_not_enough() {
    // Training on one sequence of the tiny model takes more than two thirds of this.
    const ROOM: usize = 2_000_000;
    let bench = Bench::new();
    let patch = SMALL_GPU.replace("GPU_BYTES", &(CONTEXT + ROOM).to_string());
    let options = [
        "--device=torch:cpu",
        "--set=algorithm.max_staleness=2",
        "--set=algorithm.prompts_per_step=2",
        "--set=algorithm.completions_per_prompt=2",
        "--set=algorithm.kl_beta=0.01",
        "--set=sampling.max_tokens=128",
        "--set=eval.examples=0",
    ];

    let mut up = up_with_patch(&bench, "small", &options, &patch);
    up.wait_for_step(3);
    let status = up.wait_for("a heartbeat", |status| {
        status
            .workers
            .iter()
            .any(|worker| worker.kv_limit_bytes > 0)
    });
    let limit = status.workers[0].kv_limit_bytes as usize;
    assert!((ROOM / 20..ROOM / 3).contains(&limit), "{limit}");
    let log = fs::read_to_string(bench.path("runs/small/logs/learner.log")).unwrap();
    assert!(log.contains("retrying without the KV cache"), "{log}");
}

/// The CPU reports the memory of a GPU, of which the model in f32 leaves little.
const FULL_IN_F32: &str = r#"
class FullInF32(package.calls.Calls):
    def memory(self):
        return {"free": 10**9 if self.policy.is_fp16 else 10**5, "total": 2 * 10**9}
package.main.Calls = FullInF32
"#;

#[test]
#[ignore = "needs PyTorch"]
fn the_kv_cache_stops_growing_when_a_fallback_to_f32_has_taken_its_memory() {
    let bench = Bench::new();
    overflow_on_a_sampled_token(&bench);
    let options = [
        "--device=torch:cpu",
        IN_F16,
        "--set=algorithm.prompts_per_step=2",
        "--set=sampling.max_tokens=128",
        "--set=eval.examples=0",
    ];
    let options = [&options[..], &ENDLESS].concat();
    let mut run = up_with_patch(&bench, "full", &options, FULL_IN_F32);

    run.wait_for_step(1);
    run.wait_for("a lower limit", |status| {
        let mut limits = status.workers.iter().map(|worker| worker.kv_limit_bytes);
        limits.any(|limit| (1..10_000_000).contains(&limit))
    });
}

const NO_ROOM_FOR_F32: &str = r#"
load_model = package.loading.load_model
def load_only_in_f16(folder, device, dtype, config):
    if dtype == "f32":
        raise MemoryError()
    return load_model(folder, device, dtype, config)
package.loading.load_model = load_only_in_f16
"#;

#[test]
#[ignore = "needs PyTorch"]
fn a_model_that_overflows_in_f16_and_doesnt_fit_in_f32_ends_the_run_with_a_remedy() {
    let bench = Bench::new();
    overflow_on_a_sampled_token(&bench);
    let options = [&ON_TORCH[..], &[IN_F16], &ENDLESS].concat();
    let ended = up_with_patch(&bench, "large", &options, NO_ROOM_FOR_F32).finish();
    let remedy = "too little memory for it in f32. Use another model";
    assert!(ended.stderr.contains(remedy), "{}", ended.stderr);
    assert!(bench.steps("large").is_empty());
}
