//! Tests what matters in runs of hours: visible progress, slow passes, and disk use.

use std::{fs, path::Path};

use serde_json::Value;
use tina_proto::v1::Phase;

use crate::fixtures::Bench;

fn sets(keys: &str) -> Vec<&str> {
    keys.split_whitespace()
        .flat_map(|key| ["--set", key])
        .collect()
}

fn with_long_context(layers: usize) -> Bench {
    let bench = Bench::new();
    let path = bench.path("model/config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = 100_000.into();
    config["num_hidden_layers"] = layers.into();
    fs::write(path, config.to_string()).unwrap();
    bench.write_weights(7);
    bench
}

/// Gives the special tokens a logit of 0, with which they are never among the most likely ones.
fn suppress_stop_token(bench: &Bench) {
    let path = bench.path("model/model.safetensors");
    let mut weights = candle_core::safetensors::load(&path, &candle_core::Device::Cpu).unwrap();
    let head = weights.get_mut("lm_head.weight").unwrap();
    let ordinary = head.narrow(0, 3, head.dims()[0] - 3).unwrap();
    *head = ordinary.pad_with_zeros(0, 3, 0).unwrap();
    candle_core::safetensors::save(&weights, path).unwrap();
}

#[test]
fn unfinished_completions_show_their_tokens_and_the_time_left() {
    for (phase, before) in [(Phase::Evaluating, true), (Phase::Sampling, false)] {
        let bench = with_long_context(2);
        suppress_stop_token(&bench);
        let keys = format!(
            "sampling.top_k=3 sampling.max_tokens=90000 eval.max_tokens=90000 eval.before={before} \
             cluster.heartbeat_ms=100"
        );
        let mut up = bench.up("r", &sets(&keys));
        let first = up.wait_for("tokens", |status| status.phase_tokens > 0);
        let later = up.wait_for("more tokens", |status| {
            status.phase_tokens > first.phase_tokens
        });
        assert_eq!(later.phase(), phase);
        assert_eq!(later.phase_done, 0);
        assert_eq!(later.tokens_sampled, later.phase_tokens);

        let text = bench.run(&["status", "runs/r"]).stdout;
        assert!(text.contains(" tokens, about "), "{text}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_passes_that_outlast_the_progress_timeout_end_no_process() {
    let bench = with_long_context(300);
    let keys = format!(
        "run.steps=1 data.system_prompt={} data.max_prompt_tokens=4000 data.held_out=0 eval.examples=0 \
         algorithm.prompts_per_step=1 algorithm.completions_per_prompt=2 algorithm.kl_beta=0.04 \
         learner.micro_batch_tokens=4096 cluster.heartbeat_ms=100 cluster.progress_timeout_s=1.5",
        "a".repeat(2000)
    );
    bench
        .up_with("r", &sets(&keys), &[("RAYON_NUM_THREADS", "1")])
        .finish()
        .summary();

    let warnings = fs::read_to_string(bench.path("runs/r/warnings.txt")).unwrap_or_default();
    assert!(!warnings.contains("stuck"), "{warnings}");
    let seconds = bench.steps("r")[0].seconds_learn();
    assert!(seconds > 1.5, "the pass took only {seconds} s; add layers");
}

fn bytes_in(path: &Path) -> u64 {
    let about = path.symlink_metadata().unwrap();
    if !about.is_dir() {
        return about.len();
    }
    fs::read_dir(path)
        .unwrap()
        .map(|entry| bytes_in(&entry.unwrap().path()))
        .sum()
}

#[test]
fn the_disk_estimate_is_close_to_the_size_of_the_runs_folder() {
    let bench = Bench::new();
    let keys = sets("run.name=r run.steps=30 run.keep_every=2 lora.rank=32 learner.lr=1e-5");
    bench.up("r", &keys).finish().summary();
    let check = bench.run(&[&["check", "run.toml", "--prompt-tokens=14"], &keys[..]].concat());
    assert_eq!(check.stderr, "");

    let (_, estimate) = check.stdout.split_once("# Disk: about ").unwrap();
    let megabytes: f64 = estimate.split_once(" MB").unwrap().0.parse().unwrap();
    let ratio = 1e6 * megabytes / bytes_in(&bench.path("runs/r")) as f64;
    // The peak has a checkpoint and two adapters more than the finished run.
    assert!((1.0..1.3).contains(&ratio), "{ratio}: {estimate}");
}

#[test]
fn a_run_that_outgrows_the_disk_gets_a_warning() {
    let keys = sets("run.name=r run.steps=1000000 run.keep_every=1 lora.rank=4096");
    let check = Bench::new().run(&[&["check", "run.toml"], &keys[..]].concat());
    assert_eq!(check.status, Some(0), "{}", check.stderr);
    assert!(
        check.stderr.contains("set run.dir to another disk"),
        "{}",
        check.stderr
    );
}
