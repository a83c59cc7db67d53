//! Compares the estimated memory of a training step with the measured peak of a process.

use std::{process::Command, sync::Arc};

use tina_model::{Dtype, LoadOptions, LoraModule, MapWeights, ModelConfig, PassShape};
use tina_net::peak_rss_bytes;
use tina_trainer::{Progress, TrainingSequence, memory::estimate_step};

use crate::{
    LearnerModel, LearnerRun,
    batch::{Batch, Group, ScoredSample, Staleness},
    checkpoint::CheckpointStore,
    testing,
};

const CASE: &str = "TINA_MEMORY_TEST_CASE";

/// The shape of SmolLM2-135M, or of a small model whose activations need more memory than
/// everything else.
fn shape(smol: bool) -> ModelConfig {
    let mut json = serde_json::json!({
        "model_type": "llama", "vocab_size": 8192, "hidden_size": 256,
        "intermediate_size": 768, "num_hidden_layers": 12, "num_attention_heads": 4,
        "num_key_value_heads": 2, "head_dim": 64, "max_position_embeddings": 256,
        "rms_norm_eps": 1e-6, "hidden_act": "silu", "tie_word_embeddings": true,
    });
    if smol {
        for (key, value) in [
            ("vocab_size", 49_152),
            ("hidden_size", 576),
            ("intermediate_size", 1536),
            ("num_hidden_layers", 30),
            ("num_attention_heads", 9),
            ("num_key_value_heads", 3),
        ] {
            json[key] = value.into();
        }
    }
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

/// Returns the estimated peak memory and the measured peak resident memory of this process, in MiB.
fn measure(smol: bool, dtype: Dtype, kept: usize, kl_beta: f64) -> (usize, usize) {
    let config = shape(smol);
    let weights = MapWeights::random(&config, 5).unwrap();
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_training(tina_model::Device::Cpu)
    };
    let decoder = Arc::new(tina_model::Decoder::load(&config, &weights, &options).unwrap());
    drop(weights);
    let mut settings = testing::settings();
    settings.lora.rank = 16;
    settings.lora.target_modules = LoraModule::ALL.to_vec();
    settings.loss.kl.beta = kl_beta;
    // The sampler's log-probs are made up.
    settings.learner.max_logprob_mismatch = 0.0;
    settings.learner.micro_batch_tokens = Some(1024);
    let model = LearnerModel {
        decoder: decoder.clone(),
        ..testing::model(settings.clone())
    };
    let store = CheckpointStore::new("unused", "run");
    let mut run = LearnerRun::open(model, store, None).unwrap();
    // The batch has 4 micro-batches, each with a 40-token prompt and 15 completions of 64 tokens.
    let group = |g: u32| {
        let prompt: Arc<[u32]> = (0..40).map(|i| (g * 97 + i * 31) % 8192).collect();
        let sample = |s: u32| ScoredSample {
            index: s,
            sequences: vec![TrainingSequence {
                logprobs: [-9.0; 64].into(),
                ..TrainingSequence::new(
                    prompt.clone(),
                    (0..64)
                        .map(|i| (g * 7 + s * 131 + i * 17) % 8192)
                        .collect::<Vec<_>>(),
                )
            }],
            reward: Some(f64::from(s % 2)),
            truncated: false,
            staleness: Staleness::default(),
        };
        Group {
            id: u64::from(g),
            entropy_coef: 0.0,
            samples: (0..15).map(sample).collect(),
        }
    };
    let groups = (0..4).map(group).collect();
    let shape = PassShape::at_most(985, 104);
    let memory = estimate_step(&decoder, run.trainer.adapter(), &settings.loss, &shape, 1);
    run.trainer.options.memory = Some(memory.peak(kept));
    let mut batch = Batch {
        version: run.version.clone(),
        groups,
        held_out: Vec::new(),
        imitated: Vec::new(),
    };
    for _ in 0..2 {
        batch.version = run.version.clone();
        run.step(&batch, &Progress::default()).unwrap();
    }
    (
        memory.peak(kept) >> 20,
        peak_rss_bytes().unwrap() as usize >> 20,
    )
}

/// Measures one test case, which is selected by an environment variable. `check` runs this function
/// in a separate process, so that other tests don't affect the peak memory.
#[test]
#[ignore = "run by `check`, in a process of its own"]
fn child_process_measures_one_case() {
    let case = std::env::var(CASE).expect("the parent test names a case");
    let words: Vec<&str> = case.split(' ').collect();
    let dtype = words[1].parse().unwrap();
    let (kept, kl_beta) = (words[2].parse().unwrap(), words[3].parse().unwrap());
    let (formula, peak) = measure(words[0] == "smol", dtype, kept, kl_beta);
    println!("\nfound {formula} {peak}");
}

fn check(cases: &[&str]) {
    for case in cases {
        let child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "algorithm::step::memory_tests::child_process_measures_one_case",
                "--ignored",
                "--nocapture",
            ])
            .env(CASE, case)
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&child.stdout);
        let found = text.lines().find_map(|line| line.strip_prefix("found "));
        let found = found.unwrap_or_else(|| panic!("{case}: {text}"));
        println!("{case}: formula and peak {found} MiB");
        let (formula, peak) = found.split_once(' ').unwrap();
        let (formula, peak): (f64, f64) = (formula.parse().unwrap(), peak.parse().unwrap());
        let ratio = peak / formula;
        assert!(
            (0.85..1.05).contains(&ratio),
            "{case}: {peak} MiB, formula {formula}"
        );
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_formula_gives_the_peak_resident_memory_of_a_step() {
    check(&[
        "small bf16 12 0",
        "small bf16 4 0",
        "small f32 12 0.1",
        "small f32 0 0.1",
    ]);
}

/// This test produces the memory figures in `bench/results/speed.md`.
#[test]
#[ignore = "minutes of two cores"]
fn the_formula_gives_the_peak_resident_memory_of_a_step_of_smollm2() {
    check(&["smol bf16 30 0", "smol bf16 10 0", "smol bf16 0 0"]);
}
