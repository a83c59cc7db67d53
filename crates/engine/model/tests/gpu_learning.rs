//! Compares training on an emulated GPU with the CPU, and with finite differences.

use tina_gpu_emulator::with_gpu;
use tina_model::{
    Adapter, AllowedTokens, BlockFormat, Decoder, Device, Distribution, Dropout, Dtype,
    ForwardOptions, LoadOptions, LoraConfig, LoraModule, MapWeights, ModelConfig, Multipliers,
    PackedRows, PassShape, QueryScaling, SavePolicy, Target,
};

use crate::gpu::{config, gemma, gemma4, in_blocks, lfm2, load, qwen3_5, tokens};

const DISTRIBUTION: Distribution = Distribution {
    temperature: 0.8,
    ..Distribution::FULL
};

/// Packs two groups of completions. The first group's prompt ends within a KV page.
fn rows() -> (PackedRows, Vec<Target>, Vec<f32>) {
    let (mut rows, mut targets) = (PackedRows::new(), Vec::new());
    for (group, prompt, completions) in [(1, 21, &[30, 1, 7][..]), (2, 16, &[3, 18])] {
        let prompt = tokens(prompt, group);
        let completions: Vec<Vec<u32>> = (completions.iter())
            .map(|len| tokens(*len, len + group))
            .collect();
        let completions: Vec<&[u32]> = completions.iter().map(Vec::as_slice).collect();
        targets.extend(rows.push_group(&prompt, &completions).concat());
    }
    let logprob_grads = (0..targets.len()).map(|i| ((i * 5) as f32).cos()).collect();
    (rows, targets, logprob_grads)
}

/// Restricts every second target to half of the vocabulary, as constrained decoding would.
fn allowed(targets: &[Target]) -> Vec<AllowedTokens> {
    let half = |target: &Target| {
        let mut bits = vec![0x5555_5555; 128];
        bits[target.token as usize / 32] |= 1 << (target.token % 32);
        AllowedTokens::from_bits(&bits)
    };
    let each = targets.iter().enumerate();
    each.map(|(at, target)| match at % 2 {
        0 => AllowedTokens::ALL,
        _ => half(target),
    })
    .collect()
}

/// Returns the log-probs, and the gradient of each parameter.
fn learn(
    decoder: &Decoder,
    adapter: &Adapter,
    options: &ForwardOptions,
) -> (Vec<f32>, Vec<Vec<f32>>) {
    let (rows, targets, logprob_grads) = rows();
    let mut saved = decoder.forward(&rows, Some(adapter), options).unwrap();
    let scored = decoder
        .constrained_log_probs(&mut saved, &targets, &allowed(&targets), &DISTRIBUTION)
        .unwrap();
    assert!(scored.iter().all(|token| token.entropy > 0.0));
    let mut sums = decoder.gradients();
    decoder
        .backward(saved, &logprob_grads, adapter, &mut sums)
        .unwrap();
    let tensors = sums.into_tensors(adapter).unwrap().unwrap();
    let flat = |t: &candle_core::Tensor| t.flatten_all().unwrap().to_vec1().unwrap();
    (
        scored.iter().map(|token| token.logprob).collect(),
        tensors.iter().map(flat).collect(),
    )
}

fn dot(a: &[f32], b: &[f32]) -> f64 {
    let terms = a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b));
    terms.sum()
}

fn options(keep: SavePolicy, dropout: Option<Dropout>) -> ForwardOptions {
    ForwardOptions {
        save: keep,
        dropout,
    }
}

/// Computes the loss after adding `by` to the adapter's parameter `which`.
fn loss(
    decoder: &Decoder,
    adapter: &Adapter,
    which: usize,
    by: &[f32],
    dropout: Option<Dropout>,
) -> f64 {
    let mut parameters = adapter.parameters();
    let shape = parameters[which].dims().to_vec();
    let by = candle_core::Tensor::new(by, &candle_core::Device::Cpu).unwrap();
    parameters[which] = (&parameters[which] + by.reshape(shape).unwrap()).unwrap();
    let adapter = adapter.with_parameters(parameters).unwrap();
    let (rows, targets, logprob_grads) = rows();
    let options = options(SavePolicy::Nothing, dropout);
    let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
    let scored = decoder
        .constrained_log_probs(&mut saved, &targets, &allowed(&targets), &DISTRIBUTION)
        .unwrap();
    let logprobs: Vec<f32> = scored.iter().map(|token| token.logprob).collect();
    dot(&logprob_grads, &logprobs)
}

pub(crate) fn compare(config: &ModelConfig, dropout: Option<Dropout>) {
    let weights = MapWeights::random(config, 1).unwrap();
    let decoders = load(config, &weights, true);
    compare_decoders(config, &weights, &decoders, dropout);
}

fn compare_decoders(
    config: &ModelConfig,
    weights: &MapWeights,
    decoders: &[Decoder; 2],
    dropout: Option<Dropout>,
) {
    let adapter = Adapter::random(4, config, 3).unwrap();
    compare_with_adapter(config, weights, decoders, adapter, dropout);
}

fn compare_with_adapter(
    config: &ModelConfig,
    weights: &MapWeights,
    [cpu, gpu]: &[Decoder; 2],
    adapter: Adapter,
    dropout: Option<Dropout>,
) {
    let options = options(SavePolicy::ALL, dropout);
    let (expected, of_cpu) = learn(cpu, &adapter, &options);
    let (found, of_gpu) = learn(gpu, &adapter, &options);
    for (expected, found) in expected.iter().zip(&found) {
        assert!((expected - found).abs() < 0.05, "{found} for {expected}");
    }
    let wide = LoadOptions {
        dtype: Dtype::F32,
        ..LoadOptions::for_sampling(Device::Cpu)
    };
    let wide = Decoder::load(config, weights, &wide).unwrap();
    let names = adapter.parameter_names();
    for (which, (expected, found)) in of_cpu.iter().zip(&of_gpu).enumerate() {
        let (own, other) = (dot(found, found), dot(expected, expected));
        let cosine = dot(expected, found) / (own * other).sqrt();
        let name = &names[which];
        assert!(cosine > 0.995, "{name}: {cosine}");
        assert!(
            ((own / other).sqrt() - 1.0).abs() < 0.03,
            "{name}: {own}, {other}"
        );
        // The directional derivative along the gradient equals the gradient's norm.
        if which % 5 == 0 {
            let by: Vec<f32> = found.iter().map(|g| g * 0.02 / own.sqrt() as f32).collect();
            let back: Vec<f32> = by.iter().map(|x| -x).collect();
            let [up, down] = [by, back].map(|by| loss(&wide, &adapter, which, &by, dropout));
            let slope = (up - down) / 0.04;
            assert!(
                (slope / own.sqrt() - 1.0).abs() < 0.03,
                "{name}: {slope}, {}",
                own.sqrt()
            );
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn llama_learns_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&config("llama", 64, 3), None))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn qwen2_learns_with_biases_and_dropout_on_any_gpu() -> Result<(), String> {
    let dropout = Some(Dropout { p: 0.2, seed: 8 });
    with_gpu(|| compare(&config("qwen2", 64, 6), dropout))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn dropout_works_with_any_rank_and_target_modules_on_any_gpu() -> Result<(), String> {
    use LoraModule::{Down, O, Q, Up, V};
    with_gpu(|| {
        for (config, rank, target_modules) in [
            (config("qwen2", 64, 3), 20, vec![Q, V]),
            (lfm2(), 33, vec![V, O, Up, Down]),
        ] {
            let lora = LoraConfig {
                rank,
                alpha: rank as f32,
                dropout: 0.0,
                rslora: false,
                target_modules,
            };
            let adapter = Adapter::init(&lora, &config, 3).unwrap();
            let adapter = adapter.with_random_update(0.05, 3).unwrap();
            let weights = MapWeights::random(&config, 1).unwrap();
            let decoders = load(&config, &weights, true);
            let dropout = Some(Dropout { p: 0.2, seed: 8 });
            compare_with_adapter(&config, &weights, &decoders, adapter, dropout);
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_long_pass_computes_its_logits_in_one_chunk_with_the_same_bits() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            vocab_size: 64,
            layers: 1,
            ..config("qwen2", 64, 3)
        };
        let [_, gpu] = load(&config, &MapWeights::random(&config, 1).unwrap(), true);
        let completion: Vec<u32> = (0..300).map(|i| i * i % 61).collect();
        let mut rows = PackedRows::new();
        let targets = rows.push_group(&[1, 2], &[&completion]).concat();
        let mut saved = gpu
            .forward(&rows, None, &ForwardOptions::default())
            .unwrap();

        let all = gpu.log_probs(&mut saved, &targets, &DISTRIBUTION).unwrap();
        let launches = tina_gpu_emulator::launched().unwrap();
        let chunks = launches.iter().filter(|(name, _)| name == "token_logprobs");
        assert_eq!(chunks.count(), 1);

        let last = gpu
            .log_probs(&mut saved, &targets[250..], &DISTRIBUTION)
            .unwrap();
        assert_eq!(all[250..], last);
    })
}

/// The chunks overwrite the pass's scratch buffers, on which the backward pass must not rely.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_gradient_is_correct_after_several_chunks_of_logits_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            vocab_size: 1024,
            layers: 1,
            ..config("qwen2", 64, 3)
        };
        let adapter = Adapter::random(4, &config, 3).unwrap();
        let completion: Vec<u32> = (0..260).map(|i| i * i % 61).collect();
        let mut rows = PackedRows::new();
        let targets = rows.push_group(&[1, 2], &[&completion]).concat();
        assert_eq!(tina_model::gpu_logit_chunk_rows(&config, rows.len()), 256);

        let decoders = load(&config, &MapWeights::random(&config, 1).unwrap(), true);
        let [expected, found] = decoders.map(|decoder| {
            let options = options(SavePolicy::ALL, Some(Dropout { p: 0.2, seed: 8 }));
            let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
            decoder
                .log_probs(&mut saved, &targets, &DISTRIBUTION)
                .unwrap();
            let mut sums = decoder.gradients();
            decoder
                .backward(saved, &[1.0; 260], &adapter, &mut sums)
                .unwrap();
            sums.to_values().unwrap()
        });
        let error: Vec<f32> = expected.iter().zip(found).map(|(a, b)| a - b).collect();
        assert!(dot(&error, &error) < 1e-3 * dot(&expected, &expected));
    })
}

/// Tests a model that combines the features of several families: NoPE layers, partial RoPE, query
/// scaling and multipliers.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn unrotated_layers_growing_queries_and_multipliers_learn_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            no_rope_layers: vec![1],
            // With this size, the two values of a RoPE pair are in different lanes of a warp.
            rotary_dim: 48,
            query_scaling: Some(QueryScaling {
                beta: 0.4,
                original_max_positions: 8,
            }),
            multipliers: Multipliers {
                embedding: 3.0,
                attention: Some(0.2),
                residual: 0.5,
                logits: 1.5,
            },
            ..config("llama", 64, 3)
        };
        compare(&config, None);
        // Sampling uses each feature too: removing any of them changes the log-probs.
        let weights = MapWeights::random(&config, 1).unwrap();
        let [_, gpu] = load(&config, &weights, false);
        let given = tokens(40, 6);
        let log_probs = |decoder: &Decoder| {
            let found = decoder.sequence_log_probs(&given, None, &DISTRIBUTION);
            found.unwrap()
        };
        let expected = log_probs(&gpu);
        let plain = config.clone();
        let without = [
            ModelConfig {
                no_rope_layers: Vec::new(),
                ..plain.clone()
            },
            ModelConfig {
                query_scaling: None,
                ..plain.clone()
            },
            ModelConfig {
                rotary_dim: 64,
                ..plain.clone()
            },
            ModelConfig {
                multipliers: Multipliers::default(),
                ..plain
            },
        ];
        for config in without {
            let [_, gpu] = load(&config, &weights, false);
            let found = log_probs(&gpu);
            let errors = expected.iter().zip(&found).map(|(a, b)| (a - b).abs());
            assert!(errors.fold(0.0, f32::max) > 0.05, "{config:?}");
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn qwen3_learns_with_norms_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&config("qwen3", 128, 3), None))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn gemma_learns_with_a_window_and_norms_of_results_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&gemma(), None))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn gemma4_learns_with_shared_keys_per_layer_embeddings_and_dropout_on_any_gpu() -> Result<(), String>
{
    with_gpu(|| compare(&gemma4(256, 512), Some(Dropout { p: 0.2, seed: 8 })))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn lfm2_learns_with_gated_convolutions_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&lfm2(), None))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn qwen3_5_learns_with_delta_nets_and_gated_attention_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&qwen3_5(), None))
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_models_in_blocks_learn_on_any_gpu() -> Result<(), String> {
    let models = [
        (config("llama", 64, 3), BlockFormat::Q8_0),
        (qwen3_5(), BlockFormat::Q4_1),
        (gemma4(64, 128), BlockFormat::Q4_0),
    ];
    with_gpu(|| {
        for (config, format) in models {
            let (gpu, weights) = in_blocks(&config, format);
            let [cpu, _] = load(&config, &weights, true);
            compare_decoders(&config, &weights, &[cpu, gpu], None);
        }
    })
}

/// Passes with many rows dequantize the weights to bf16, and process the LM head in chunks.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn many_rows_are_multiplied_as_if_the_weights_were_bf16_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            vocab_size: 2008,
            ..config("llama", 64, 3)
        };
        let adapter = Adapter::random(4, &config, 3).unwrap();
        let (blocks, weights) = in_blocks(&config, BlockFormat::Q4_0);
        let [_, bf16] = load(&config, &weights, true);
        let mut rows = PackedRows::new();
        let targets = rows.push_group(&[1, 2], &[&tokens(300, 1)]).concat();
        let learn = |decoder: &Decoder| {
            let options = options(SavePolicy::ALL, None);
            let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
            let scored = decoder.log_probs(&mut saved, &targets, &DISTRIBUTION);
            let logprobs: Vec<f32> = scored.unwrap().iter().map(|s| s.logprob).collect();
            let mut sums = decoder.gradients();
            let logprob_grads = vec![1.0; targets.len()];
            decoder
                .backward(saved, &logprob_grads, &adapter, &mut sums)
                .unwrap();
            let tensors = sums.into_tensors(&adapter).unwrap().unwrap();
            let flat = |t: &candle_core::Tensor| t.flatten_all().unwrap().to_vec1().unwrap();
            (
                logprobs,
                tensors.iter().flat_map(flat).collect::<Vec<f32>>(),
            )
        };
        let [(expected, of_bf16), (found, of_blocks)] = [&bf16, &blocks].map(learn);
        // Only the logits are accumulated in a different order.
        let errors = expected.iter().zip(&found).map(|(a, b)| (a - b).abs());
        assert!(errors.fold(0.0, f32::max) < 1e-5);
        let length = |a: &[f32]| dot(a, a).sqrt();
        let cosine = dot(&of_bf16, &of_blocks) / length(&of_bf16) / length(&of_blocks);
        assert!(cosine > 0.9999, "{cosine}");
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn activation_checkpointing_gives_the_same_bits_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        for config in [config("qwen3", 64, 3), gemma4(64, 128)] {
            let [_, gpu] = load(&config, &MapWeights::random(&config, 1).unwrap(), true);
            let adapter = Adapter::random(4, &config, 3).unwrap();
            let (rows, targets, _) = rows();
            let shape = PassShape::for_rows(&rows, targets.len());
            let memory = gpu.pass_memory(&shape, Some(adapter.config()));
            let dropout = Some(Dropout { p: 0.2, seed: 8 });
            let run = |keep| learn(&gpu, &adapter, &options(keep, dropout));
            let all = run(SavePolicy::ALL);
            assert!(all == run(SavePolicy::INPUTS));
            let bytes = memory.activations(1);
            assert!(all == run(SavePolicy::Activations { bytes }));
        }
    })
}

/// Sampling and training run the same kernels, so their log-probs are bit-identical.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn training_and_sampling_log_probs_are_bit_identical_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        learned_as_sampled(&config("llama", 64, 3));
        learned_as_sampled(&gemma());
        learned_as_sampled(&gemma4(64, 512));
        learned_as_sampled(&lfm2());
        learned_as_sampled(&qwen3_5());
    })
}

fn learned_as_sampled(config: &ModelConfig) {
    let [_, gpu] = load(config, &MapWeights::random(config, 1).unwrap(), true);
    let adapter = Adapter::random(4, config, 3).unwrap();
    let (prompt, completions) = (tokens(21, 1), [tokens(30, 2), tokens(9, 3)]);
    let mut rows = PackedRows::new();
    let targets = rows.push_group(&prompt, &[&completions[0], &completions[1]]);
    let options = options(SavePolicy::Nothing, None);
    for adapter in [Some(&adapter), None] {
        let mut saved = gpu.forward(&rows, adapter, &options).unwrap();
        for (targets, completion) in targets.iter().zip(&completions) {
            let learned = gpu.log_probs(&mut saved, targets, &DISTRIBUTION).unwrap();
            let all = [&prompt[..], completion].concat();
            let sampled = gpu
                .sequence_log_probs(&all, adapter, &DISTRIBUTION)
                .unwrap();
            for (learned, sampled) in learned.iter().zip(&sampled[prompt.len() - 1..]) {
                assert_eq!(learned.logprob, *sampled);
            }
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn no_upload_outlives_its_values() -> Result<(), String> {
    tina_gpu_emulator::with_gpu_where(&[("TINA_GPU_EMULATOR_STAGING", "0")], || {
        compare(&config("llama", 64, 3), Some(Dropout { p: 0.1, seed: 5 }));
    })
}
