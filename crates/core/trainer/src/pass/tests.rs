//! Tests micro-batches that don't fit in the GPU's memory.

use std::sync::Arc;
use tina_gpu_emulator::{copied_to_host, with_gpu, with_gpu_of, with_gpu_where};
use tina_model::{Adapter, LoadOptions, MapWeights, ModelConfig};

use super::*;
use crate::{
    Progress,
    ranks::{self, Computation, LossSettings, PassRunner, RankModel, TopKSettings},
};

fn decoder() -> Decoder {
    let json = serde_json::json!({
        "model_type": "llama", "vocab_size": 48, "hidden_size": 64, "intermediate_size": 2048,
        "num_hidden_layers": 2, "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 64,
        "max_position_embeddings": 64, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": true,
    });
    let config = ModelConfig::from_hf_json(&json.to_string()).unwrap();
    let options = LoadOptions::for_training(
        tina_model::Device::open(tina_model::DeviceName::Cuda(0)).unwrap(),
    );
    let weights = MapWeights::random(&config, 5).unwrap();
    Decoder::load(&config, &weights, &options).unwrap()
}

/// Builds a micro-batch of two prompts, each with three completions of 50 tokens.
fn pass() -> Pass {
    let tokens =
        |seed: u32, len: u32| -> Arc<[u32]> { (0..len).map(|i| (i * i + 7 * seed) % 48).collect() };
    let group = |group: u32| {
        let prompt = tokens(group, 9);
        let sequence = |seed: u32| TrainingSequence {
            logprobs: [-3.8; 50].into(),
            advantage: (f64::from(seed % 5) - 2.0).into(),
            weight: 0.01.into(),
            start_logprobs: Some(
                (0..50)
                    .map(|i| -3.7 - 0.001 * (50 * seed + i) as f32)
                    .collect(),
            ),
            ..TrainingSequence::new(prompt.clone(), tokens(seed, 50))
        };
        PassGroup {
            shared: prompt.len(),
            sequences: (0..3).map(|i| sequence(3 * group + i)).collect(),
        }
    };
    Pass {
        groups: (0..2).map(group).collect(),
    }
}

fn computer<'a>(decoder: &'a Decoder, adapter: &'a Adapter, pass: &Pass) -> PassComputer<'a> {
    PassComputer {
        decoder,
        adapter,
        loss: &Loss::PPO,
        dropout: None,
        gradient_filter: 0.0,
        // An unlimited memory budget disables activation checkpointing.
        memory: Some(usize::MAX),
        max_rows: pass.rows(),
        passes: 1,
        grammars: None,
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_pass_that_has_no_room_is_divided() -> Result<(), String> {
    with_gpu_of(11, || {
        let (decoder, pass) = (decoder(), pass());
        let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
        let computer = PassComputer {
            dropout: Some(Dropout { p: 0.1, seed: 3 }),
            ..computer(&decoder, &adapter, &pass)
        };
        let refused = computer.run_whole(&pass).unwrap_err();
        assert!(refused.to_string().contains("OUT_OF_MEMORY"), "{refused}");
        let (gradients, outcome) = computer.run(&pass).unwrap();
        assert_eq!((outcome.logprobs.len(), outcome.stats.tokens), (300, 300));

        // Computing smaller slices separately gives the same result.
        let halves = |pass: &Pass| pass.halves().map_or(vec![], Vec::from);
        let quarters = halves(&pass).iter().flat_map(halves).collect::<Vec<_>>();
        let mut sum = decoder.gradients();
        let mut new = Vec::new();
        for pass in &quarters {
            let (gradients, outcome) = computer.run_whole(pass).unwrap();
            sum.add(gradients).unwrap();
            new.extend(outcome.logprobs);
        }
        assert_eq!(outcome.logprobs, new);
        let [found, expected] = [gradients, sum].map(|sum| sum.to_values().unwrap());
        let largest = expected.iter().fold(0f32, |max, x| max.max(x.abs()));
        let pairs = found.iter().zip(&expected);
        let off = pairs.fold(0f32, |max, (a, b)| max.max((a - b).abs()));
        assert!(largest > 0.0 && off < 0.02 * largest, "{off} of {largest}");
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_teacher_s_pass_that_has_no_room_is_divided() -> Result<(), String> {
    with_gpu_of(32, || {
        let decoder = decoder();
        let model = RankModel {
            updates: &tina_model::Updates::default(),
            decoder: &decoder,
            adapter: None,
            memory: None,
            grammars: None,
        };
        let settings = TopKSettings {
            adapter_role: None,
            k: 4,
            vocab_size: 48,
        };
        // Thousands of rows don't fit, but their few targets keep the test quick.
        let sequence = |seed: u32| {
            let prompt: Vec<u32> = (0..60).map(|at| (at * at + seed) % 48).collect();
            PassGroup {
                shared: prompt.len(),
                sequences: vec![TrainingSequence::new(prompt, [seed])],
            }
        };
        let pass = Pass {
            groups: (0..48).map(sequence).collect(),
        };
        assert!(is_out_of_memory(&teacher_top_k(&model, &settings, &pass)));

        let runner = PassRunner::new(Computation::TopK(settings), model, [&pass].into_iter(), 1);
        let top_k = runner.run(&pass).unwrap().1.top_k.unwrap();
        assert!(top_k.has_positions(48));
        let last = Pass {
            groups: vec![sequence(47)],
        };
        let alone = teacher_top_k(&model, &settings, &last).unwrap();
        assert_eq!(top_k.tokens_at(47), alone.top_k.unwrap().tokens);
    })
}

/// Checks that a micro-batch fails with `error` when run whole, and succeeds when it is split.
fn is_divided_after(error: &str) {
    let (decoder, pass) = (decoder(), pass());
    let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
    let computer = computer(&decoder, &adapter, &pass);
    let refused = computer.run_whole(&pass).unwrap_err().to_string();
    assert!(
        refused.contains(error) && refused.contains("tina check CONFIG --gpu"),
        "{refused}"
    );
    assert_eq!(computer.run(&pass).unwrap().1.logprobs.len(), 300);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_pass_is_divided_if_cublaslt_has_no_room_for_its_kernels() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_MB", "41"),
        ("TINA_GPU_EMULATOR_PRODUCT_MB", "30"),
    ];
    with_gpu_where(&settings, || is_divided_after("EXECUTION_FAILED"))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_pass_is_divided_if_windows_keeps_memory_that_seems_free() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_MB", "41"),
        ("TINA_GPU_EMULATOR_WSL_MB", "30"),
    ];
    with_gpu_where(&settings, || is_divided_after("NOT_READY"))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_larger_gpu_gets_larger_passes() -> Result<(), String> {
    with_gpu_of(300, || {
        let decoder = decoder();
        let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
        let tokens = decoder.default_micro_batch_tokens(adapter.config(), 64);
        let bytes = |rows| {
            let pass = decoder.pass_memory(&PassShape::at_most(rows, 64), Some(adapter.config()));
            pass.without_activations() + pass.activations(pass.layers)
        };
        assert!((2048..16_384).contains(&tokens), "{tokens}");
        assert!(bytes(tokens) < 151 << 20 && bytes(2 * tokens) > 150 << 20);
    })
}

/// Returns a micro-batch of half the size.
fn half(pass: &Pass) -> Pass {
    let [first, _] = pass.halves().unwrap();
    first
}

/// Returns the GPU memory that stays allocated after each micro-batch of a step.
fn held_after_each(decoder: &Decoder, passes: &[Pass], memory: Option<usize>) -> Vec<usize> {
    let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
    let model = RankModel {
        updates: &tina_model::Updates::default(),
        decoder,
        adapter: Some(&adapter),
        memory,
        grammars: None,
    };
    let computation = Computation::Gradient(LossSettings::new(Loss::PPO));
    let runner = PassRunner::new(computation, model, passes.iter(), passes.len());
    let mut held = Vec::new();
    let root = ranks::Node::root(passes.len()).unwrap();
    let summed = runner.sum(root, &mut |runner, index| {
        runner.run(&passes[index])?;
        held.push(decoder.gpu_bytes().unwrap() - decoder.available_bytes().unwrap());
        Ok(Gradients::default())
    });
    summed.unwrap();
    held
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_step_allocates_once_for_its_largest_pass_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder();
        let large = half(&pass());
        let passes = [half(&large), large];
        // A limit of 0 checkpoints every layer.
        for memory in [None, Some(0)] {
            let held = held_after_each(&decoder, &passes, memory);
            assert_eq!(held[0], held[1], "{memory:?}");
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn memory_that_is_kept_for_a_larger_pass_does_not_divide_a_smaller_one() -> Result<(), String> {
    with_gpu_of(32, || {
        let (decoder, pass) = (decoder(), half(&pass()));
        let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
        let computer = computer(&decoder, &adapter, &pass);
        let gradient = || computer.run(&pass).unwrap().0.to_values().unwrap();
        let expected = gradient();

        decoder.free_training_memory();
        let free = decoder.available_bytes().unwrap();
        decoder.reserve_training_memory(free).unwrap();
        assert!(gradient() == expected);
    })
}

/// Gradients are accumulated on the GPU in tree order, and only the total is copied to the host.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn gradients_reach_the_host_once_a_step() -> Result<(), String> {
    with_gpu(|| {
        let (decoder, pass) = (decoder(), pass());
        let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
        let halves = |pass: &Pass| pass.halves().map_or(vec![], Vec::from);
        let passes: Vec<_> = halves(&pass).iter().flat_map(halves).collect();
        let computer = PassComputer {
            passes: passes.len(),
            ..computer(&decoder, &adapter, &pass)
        };
        let alone = |index: usize| {
            let (gradients, _) = computer.run(&passes[index]).unwrap();
            gradients.to_values().unwrap()
        };
        let add = |a: Vec<f32>, b: Vec<f32>| -> Vec<f32> {
            a.iter().zip(b).map(|(a, b)| a + b).collect()
        };
        assert_eq!(passes.len(), 4);
        let expected = add(add(alone(0), alone(1)), add(alone(2), alone(3)));

        let model = RankModel {
            updates: &tina_model::Updates::default(),
            decoder: &decoder,
            adapter: Some(&adapter),
            memory: computer.memory,
            grammars: None,
        };
        let computation = Computation::Gradient(LossSettings::new(*computer.loss));
        let runner = PassRunner::new(computation, model, passes.iter(), passes.len());
        let before = copied_to_host().unwrap();
        let (sum, _) = ranks::compute(&runner, &passes, None, &Progress::default()).unwrap();
        let found = sum.to_values().unwrap();
        let copied = copied_to_host().unwrap() - before;
        assert!(found == expected, "the sum is not bit-identical");
        // The log-probs are also copied to the host, so the byte count is higher than the
        // gradient's size.
        let gradient = 4 * found.len() as u64;
        assert!(copied < gradient * 3 / 2, "{copied} of {gradient} bytes");
    })
}
