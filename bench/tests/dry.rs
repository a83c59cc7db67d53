//! Runs `tina-bench dry` on a small model. It starts `tina`, so run these tests with `--workspace`.
#![cfg(test)]

use std::{
    fs,
    process::{Command, Output},
};

use serde_json::{Value, json};
use tempfile::TempDir;

const CONFIG: &str = "
    run = { name = 'run', steps = 100000 }
    model.source = 'absent'
    data = { source = 'arithmetic:add2', pass_rate = [0.1, 0.9] }
    reward = [{ kind = 'numeric' }]
    sampling = { max_tokens = 60, regex = '[0-9]+' }
    algorithm = { prompts_per_step = 8, completions_per_prompt = 4 }
    learner = { device = 'cuda:0', ranks = 2, micro_batch_tokens = 512 }
    rollout.workers = [{ device = 'cuda:0' }, { device = 'cuda:1' }]
";

fn dry_run(arguments: &[&str]) -> (TempDir, Output) {
    let folder = tempfile::tempdir().unwrap();
    let model = json!({
        "model_type": "qwen2", "vocab_size": 1024, "hidden_size": 128, "intermediate_size": 256,
        "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 1, "hidden_act": "silu",
        "max_position_embeddings": 4096, "rms_norm_eps": 1e-6, "tie_word_embeddings": true,
    });
    fs::write(folder.path().join("config.json"), model.to_string()).unwrap();
    fs::write(folder.path().join("run.toml"), CONFIG).unwrap();

    let output = Command::new(env!("CARGO_BIN_EXE_tina-bench"))
        .args(["dry", "run.toml", "--json=report.json"])
        .args(arguments)
        .current_dir(folder.path())
        .env("TINA_CACHE", folder.path().join("cache"))
        .output()
        .unwrap();
    (folder, output)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_config_json_is_enough_to_train_on_two_gpus_and_to_kill_a_rank() {
    let (folder, output) = dry_run(&["--model=config.json", "--steps=12", "--kill-rank=1"]);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let report = fs::read_to_string(folder.path().join("report.json")).unwrap();
    let report: Value = serde_json::from_str(&report).unwrap();
    let number = |path: &str| report.pointer(path).and_then(Value::as_f64).expect(path);

    // Lengths with a median of 42 and a limit of 60 have a mean of 41.6.
    assert!(
        (37.0..46.0).contains(&number("/completion_tokens_mean")),
        "{report}"
    );
    assert!(number("/gpus/1/peak_bytes") > tina_model::gpu_plan::CONTEXT as f64);
    assert!(number("/kernels/sampling/decode_attention_64/bytes") > 0.0);
    let overhead = |field| number(&format!("/kernels/sampling/overhead of a pass/{field}"));
    assert!((overhead("seconds") / overhead("launches") - 1.5e-3).abs() < 1e-6);
    assert!(number("/kernels/training/attention_backward_dq_64/flops") > 0.0);
    assert!(number("/recovery/killed_in_step") > 12.0);
    assert!(number("/recovery/back_in_step") >= number("/recovery/killed_in_step"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn pure_distillation_runs_the_teacher_and_the_top_k_kernels() {
    let (folder, output) = dry_run(&[
        "--model=config.json",
        "--teacher=config.json",
        "--set=teacher.source=absent",
        "--set=teacher.top_k=8",
        "--set=reward.0.weight=0",
        "--set=data.pass_rate={unset=true}",
        "--set=algorithm.completions_per_prompt=1",
    ]);
    assert!(output.status.success(), "{output:?}");
    let report = fs::read_to_string(folder.path().join("report.json")).unwrap();
    let report: Value = serde_json::from_str(&report).unwrap();

    // The counts are weighted by their share of the measured time, so they can't be compared exactly.
    for kernel in ["select_top_k", "top_k_logprobs", "top_k_logprobs_backward"] {
        let launches = &report["kernels"]["training"][kernel]["launches"];
        assert!(launches.as_f64() > Some(0.0), "{kernel}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_check_at_real_size_is_timed_although_its_results_are_invented() {
    let (_folder, output) = dry_run(&["--model=config.json"]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        report.contains("The check at real size takes"),
        "{output:?}"
    );
    assert!(
        !String::from_utf8_lossy(&output.stderr).contains("real size"),
        "{output:?}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn what_cannot_be_measured_is_refused_with_a_remedy() {
    let cases: [(&[&str], &str); 8] = [
        (&[], "pass its config.json to --model"),
        (
            &["--model=config.json", "--set=teacher.source=absent"],
            "pass its config.json to --teacher",
        ),
        (&["--teacher=config.json"], "remove the flag"),
        (&["--gpu=24GB"], "give its name"),
        (&["--kill-rank=2"], "must be below 2"),
        (&["--set=run.steps=3"], "--set run.steps=4"),
        (
            &["--set=algorithm.max_staleness=4", "--steps=5"],
            "at least 11",
        ),
        (
            &["--set=rollout.workers=[{device='cpu'}]"],
            "replace cpu with cuda:N",
        ),
    ];
    for (arguments, remedy) in cases {
        let (_, output) = dry_run(arguments);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(remedy),
            "{error}"
        );
    }
}
