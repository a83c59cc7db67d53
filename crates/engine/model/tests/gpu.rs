//! Checks that sampling on a GPU gives the CPU's logits up to rounding, and is batch-invariant. The
//! emulator also detects uninitialized reads, data races and memory leaks.

use candle_core::{DType, Tensor};
use tina_gpu_emulator::{with_gpu, with_gpu_of, with_gpu_where};
use tina_model::{
    Activation, Adapter, BlockFormat, Decoder, Device, Distribution, Dtype, KvCache, LoadOptions,
    LoraConfig, LoraModule, MapWeights, ModelConfig, Multipliers, Recurrent, SlidingWindow,
    quantize_blocks,
};
use tina_model_files::config::PER_LAYER_TABLE;

const VOCAB: usize = 200;

pub(crate) fn config(model_type: &str, head_dim: usize, heads: usize) -> ModelConfig {
    let json = serde_json::json!({
        "model_type": model_type, "vocab_size": VOCAB, "hidden_size": 192, "intermediate_size": 320,
        "num_hidden_layers": 2, "num_attention_heads": heads, "num_key_value_heads": heads / 3,
        "head_dim": head_dim, "max_position_embeddings": 512, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": false,
    });
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

/// A config with Gemma's features: a sliding window, output norms, GELU, and a large head
/// dimension.
pub(crate) fn gemma() -> ModelConfig {
    ModelConfig {
        window: Some(SlidingWindow {
            layers: vec![0],
            tokens: 24,
            rope_theta: Some(100.0),
            head_dim: None,
        }),
        post_norms: true,
        activation: Activation::Gelu,
        ..config("qwen3", 256, 3)
    }
}

/// A config with Gemma 4's features. Two layers share the keys and values of layer 1, one those of layer
/// 2, and none those of layer 0.
pub(crate) fn gemma4(windowed_head_dim: usize, full_head_dim: usize) -> ModelConfig {
    let [sliding, full] = ["sliding_attention", "full_attention"];
    let json = serde_json::json!({
        "model_type": "gemma4_text", "vocab_size": VOCAB, "hidden_size": 128, "intermediate_size": 64,
        "num_hidden_layers": 6, "num_attention_heads": 2, "num_key_value_heads": 1,
        "head_dim": windowed_head_dim, "global_head_dim": full_head_dim, "max_position_embeddings": 512,
        "layer_types": [sliding, sliding, full, sliding, sliding, full], "sliding_window": 24,
        "num_kv_shared_layers": 3, "use_double_wide_mlp": true, "hidden_size_per_layer_input": 64,
        "vocab_size_per_layer_input": VOCAB, "final_logit_softcapping": 3.0, "tie_word_embeddings": false,
    });
    // With random norms, Gemma 4's own scale would make attention so sharp that rounding decides it.
    let multipliers = Multipliers {
        attention: Some(0.05),
        ..Multipliers::default()
    };
    ModelConfig {
        multipliers,
        ..ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }
}

/// A config with Gated DeltaNet layers and one gated attention layer (Qwen3.5).
pub(crate) fn qwen3_5() -> ModelConfig {
    let json = serde_json::json!({
        "model_type": "qwen3_5_text", "vocab_size": VOCAB, "hidden_size": 192, "intermediate_size": 320,
        "num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 256,
        "max_position_embeddings": 512, "rms_norm_eps": 1e-6, "hidden_act": "silu", "partial_rotary_factor": 0.25,
        "layer_types": ["linear_attention", "full_attention", "linear_attention"], "linear_num_key_heads": 2,
        "linear_num_value_heads": 4, "linear_key_head_dim": 128, "linear_value_head_dim": 128,
        "linear_conv_kernel_dim": 4, "tie_word_embeddings": false,
    });
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

/// A config with one gated convolution layer and one attention layer (LFM2).
pub(crate) fn lfm2() -> ModelConfig {
    ModelConfig {
        recurrent: Some(Recurrent {
            layers: vec![0],
            conv_kernel_size: 3,
            heads: None,
        }),
        ..config("qwen3", 64, 3)
    }
}

/// Loads the same model in bf16 on the CPU and on the GPU.
fn decoders(config: &ModelConfig) -> [Decoder; 2] {
    load(config, &MapWeights::random(config, 1).unwrap(), false)
}

pub(crate) fn load(config: &ModelConfig, weights: &MapWeights, train: bool) -> [Decoder; 2] {
    [
        Device::Cpu,
        tina_model::Device::open(tina_model::DeviceName::Cuda(0)).unwrap(),
    ]
    .map(|device| load_on(device, config, weights, Dtype::Bf16, train))
}

fn load_on(
    device: Device,
    config: &ModelConfig,
    weights: &MapWeights,
    dtype: Dtype,
    train: bool,
) -> Decoder {
    let options = LoadOptions {
        device,
        dtype,
        train,
    };
    Decoder::load(config, weights, &options).unwrap()
}

/// Loads a quantized model on the GPU, and also returns its dequantized weights.
pub(crate) fn in_blocks(config: &ModelConfig, format: BlockFormat) -> (Decoder, MapWeights) {
    let mut weights = MapWeights::random(config, 1).unwrap();
    let gpu = tina_model::Device::open(tina_model::DeviceName::Cuda(0)).unwrap();
    let decoder = load_on(gpu, config, &weights, Dtype::Blocks(format), true);
    for (name, weight) in &mut weights.0 {
        let format = match &name[..] {
            "model.embed_tokens.weight" | "lm_head.weight" => BlockFormat::Q8_0,
            _ => format,
        };
        if weight.rank() == 2 && name != PER_LAYER_TABLE {
            let wide = weight.to_dtype(DType::F32).unwrap();
            let values = quantize_blocks(&wide, format).unwrap().values();
            *weight = Tensor::from_vec(values, weight.shape(), weight.device()).unwrap();
        }
    }
    (decoder, weights)
}

pub(crate) fn tokens(n: usize, seed: usize) -> Vec<u32> {
    (0..n)
        .map(|i| ((i * 37 + seed * 11 + i * i) % VOCAB) as u32)
        .collect()
}

/// The largest difference, relative to the largest expected value.
fn difference(expected: &[f32], found: &[f32]) -> f32 {
    assert_eq!(expected.len(), found.len());
    let differences = expected.iter().zip(found).map(|(a, b)| (a - b).abs());
    let largest = expected.iter().fold(0f32, |most, x| most.max(x.abs()));
    differences.fold(0.0, f32::max) / largest
}

/// The relative tolerance for logits, which covers bf16 rounding.
const CLOSE: f32 = 0.02;

fn likeliest(logits: &[f32]) -> u32 {
    let most = logits.iter().copied().fold(f32::MIN, f32::max);
    logits.iter().position(|x| *x == most).unwrap() as u32
}

/// Prefills a prompt in chunks and decodes two completions, while a second prompt joins the batch
/// later. Returns all logits and the chosen tokens, which are `given` or else greedy.
fn sample(
    decoder: &Decoder,
    adapter: Option<&Adapter>,
    given: Option<&[u32]>,
) -> (Vec<f32>, Vec<u32>) {
    let mut cache = decoder.new_cache(3, 64).unwrap();
    let (mut all, mut logits, mut chosen) = (Vec::new(), Vec::new(), Vec::new());
    let mut open = decoder.open_prompt(&mut cache, &tokens(37, 1)).unwrap();
    for rows in [20, 17] {
        decoder
            .advance(
                &mut cache,
                &mut [(&mut open, rows)],
                &[],
                adapter,
                &mut logits,
            )
            .unwrap();
        all.extend(&logits);
    }
    let first = open.finish().unwrap();
    let mut next = [likeliest(&logits), 5, 0];
    cache.attach(0, &first).unwrap();
    cache.attach(1, &first).unwrap();
    let mut second = Some(decoder.open_prompt(&mut cache, &tokens(3, 2)).unwrap());
    for step in 0..5 {
        let mut slots: Vec<(usize, &[u32])> = vec![(1, &next[1..2]), (0, &next[..1])];
        if step > 1 {
            slots.push((2, &next[2..]));
        }
        // Step 1 mixes a prefill chunk with decoding sequences.
        let mut prompts = Vec::new();
        if step == 1 {
            prompts.push((second.as_mut().unwrap(), 3));
        }
        decoder
            .advance(&mut cache, &mut prompts, &slots, adapter, &mut logits)
            .unwrap();
        let order: Vec<usize> = prompts
            .iter()
            .map(|_| 2)
            .chain(slots.iter().map(|slot| slot.0))
            .collect();
        if step == 1 {
            cache
                .attach(2, &second.take().unwrap().finish().unwrap())
                .unwrap();
        }
        for (slot, row) in order.into_iter().zip(logits.as_chunks::<VOCAB>().0) {
            next[slot] = given.map_or_else(|| likeliest(row), |given| given[chosen.len()]);
            chosen.push(next[slot]);
        }
        all.extend(&logits);
    }
    (all, chosen)
}

pub(crate) fn compare(config: &ModelConfig) {
    compare_decoders(config, decoders(config));
}

fn compare_decoders(config: &ModelConfig, [cpu, gpu]: [Decoder; 2]) {
    let adapter = Adapter::random(4, config, 3).unwrap();
    let (base, chosen) = sample(&cpu, None, None);
    let (adapted, _) = sample(&cpu, Some(&adapter), Some(&chosen));
    assert!(
        difference(&base, &adapted) > 5.0 * CLOSE,
        "the adapter matters"
    );
    for (adapter, expected) in [(None, &base), (Some(&adapter), &adapted), (None, &base)] {
        let (found, _) = sample(&gpu, adapter, Some(&chosen));
        assert!(difference(expected, &found) < CLOSE);
        // Greedy tokens agree, except where rounding decides a near tie.
        let (expected, found) = (
            expected.as_chunks::<VOCAB>().0,
            found.as_chunks::<VOCAB>().0,
        );
        let same = expected
            .iter()
            .zip(found)
            .filter(|&(a, b)| likeliest(a) == likeliest(b))
            .count();
        assert!(same >= 15, "{same} of 16");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn llama_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&config("llama", 64, 3)))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn qwen2_with_biases_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&config("qwen2", 64, 6)))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn qwen3_with_norms_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&config("qwen3", 128, 3)))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn gemma_with_a_window_and_norms_of_results_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&gemma()))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn gemma4_with_shared_keys_and_per_layer_embeddings_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&gemma4(256, 512)))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn lfm2_with_gated_convolutions_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&lfm2()))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn qwen3_5_with_delta_nets_and_gated_attention_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare(&qwen3_5()))
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_quantized_weights_on_any_gpu() -> Result<(), String> {
    let models = [
        (config("qwen2", 64, 6), BlockFormat::Q8_0),
        (gemma(), BlockFormat::Q4_0),
        (gemma4(64, 128), BlockFormat::Q8_0),
        (lfm2(), BlockFormat::Q4_1),
        (qwen3_5(), BlockFormat::Q8_0),
    ];
    with_gpu(|| {
        for (config, format) in models {
            let (gpu, weights) = in_blocks(&config, format);
            let cpu = load_on(Device::Cpu, &config, &weights, Dtype::Bf16, false);
            compare_decoders(&config, [cpu, gpu]);
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_state_counts_as_the_pages_that_take_as_much_memory_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let [_, gpu] = decoders(&qwen3_5());
        let mut cache = gpu.new_cache(1, 64).unwrap();
        let _prompt = gpu.prefill(&mut cache, &[&[1]], None).unwrap();
        // The prompt uses one page and one recurrent state.
        let (held, page) = cache.pages_held();
        assert_eq!(cache.state_pages(), (held - page).div_ceil(page));
    })
}

/// Runs one decode step, and returns its logits.
fn step(
    decoder: &Decoder,
    cache: &mut KvCache,
    slots: &[(usize, u32)],
    adapter: &Adapter,
) -> Vec<f32> {
    let mut logits = Vec::new();
    decoder
        .decode(cache, slots, Some(adapter), &mut logits)
        .unwrap();
    logits
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_rows_bits_do_not_depend_on_its_batch_on_any_gpu() -> Result<(), String> {
    with_gpu(|| check_batch_invariance(&config("llama", 64, 3)))
}

pub(crate) fn check_batch_invariance(config: &ModelConfig) {
    let [_, gpu] = decoders(config);
    let adapter = Adapter::random(4, config, 3).unwrap();
    let prompts: Vec<Vec<u32>> = (0..19).map(|i| tokens(2 + 15 * (i % 3), i)).collect();
    let all: Vec<&[u32]> = prompts.iter().map(|prompt| &prompt[..]).collect();
    let mut cache = gpu.new_cache(19, 64).unwrap();
    let together = gpu.prefill(&mut cache, &all, Some(&adapter)).unwrap();
    for (slot, (prompt, _)) in together.iter().enumerate() {
        cache.attach(slot, prompt).unwrap();
    }
    let slots: Vec<(usize, u32)> = (0..19).map(|slot| (slot, slot as u32)).collect();
    let decoded = step(&gpu, &mut cache, &slots, &adapter);
    for slot in [0, 7, 18] {
        let mut cache = gpu.new_cache(1, 64).unwrap();
        let alone = gpu
            .prefill(&mut cache, &all[slot..=slot], Some(&adapter))
            .unwrap();
        assert_eq!(alone[0].1, together[slot].1);
        cache.attach(0, &alone[0].0).unwrap();
        let row = step(&gpu, &mut cache, &[(0, slot as u32)], &adapter);
        assert_eq!(row, decoded[slot * VOCAB..(slot + 1) * VOCAB]);
    }
}

/// The quantized matmul chooses its kernel by the number of rows, and splits columns between warps
/// only for small matrices. Neither choice may change the result.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn quantized_matmuls_have_the_same_bits_for_any_number_of_rows_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            layers: 1,
            intermediate_size: 1728,
            ..config("llama", 64, 3)
        };
        for format in [BlockFormat::Q8_0, BlockFormat::Q4_1] {
            let (gpu, _) = in_blocks(&config, format);
            let adapter = Adapter::random(4, &config, 3).unwrap();
            let first_logits = |others: usize| {
                let prompts = [tokens(3, 1), tokens(others, 2)];
                let prompts = prompts.each_ref().map(|prompt| &prompt[..]);
                let mut cache = gpu.new_cache(2, 512).unwrap();
                gpu.prefill(&mut cache, &prompts, Some(&adapter))
                    .unwrap()
                    .swap_remove(0)
                    .1
            };
            let alone = first_logits(1);
            assert_eq!(first_logits(40), alone);
            assert_eq!(first_logits(260), alone);
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn keys_and_values_make_do_with_the_addresses_and_memory_that_wsl2_gives() -> Result<(), String> {
    let settings = [
        ("WSL_DISTRO_NAME", "Ubuntu"),
        ("TINA_GPU_EMULATOR_MB", "128"),
        ("TINA_GPU_EMULATOR_ADDRESSES_MB", "40"),
    ];
    with_gpu_where(&settings, || {
        let [_, gpu] = decoders(&config("llama", 64, 3));
        assert!(gpu.available_bytes().unwrap() <= 96 << 20);
        let mut cache = gpu.new_cache(100_000, 512).unwrap();
        assert!(cache.reserve(1_000_000).unwrap_err().is_out_of_memory());
        assert!((20 << 20..=40 << 20).contains(&cache.bytes()));
        gpu.prefill(&mut cache, &[&[1, 2]], None).unwrap();
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_gpu_without_virtual_memory_has_a_kv_cache_of_fixed_size() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_VIRTUAL_MEMORY", "0"),
        ("TINA_GPU_EMULATOR_MB", "128"),
    ];
    with_gpu_where(&settings, || {
        let [_, gpu] = decoders(&config("llama", 64, 3));
        let mut cache = gpu.new_cache(100_000, 512).unwrap();
        let first = gpu
            .prefill(&mut cache, &[&[1, 2]], None)
            .unwrap()
            .remove(0)
            .1;
        assert!(cache.reserve(1_000_000).unwrap_err().is_out_of_memory());
        assert!((32 << 20..=64 << 20).contains(&cache.bytes()));
        cache.shrink();
        assert_eq!(
            gpu.prefill(&mut cache, &[&[1, 2]], None).unwrap()[0].1,
            first
        );
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_integrated_gpu_has_the_available_memory_of_its_host() -> Result<(), String> {
    // The driver reports nearly all memory as taken, as it does when the page cache is full.
    let settings = [
        ("TINA_GPU_EMULATOR_INTEGRATED", "1"),
        ("TINA_GPU_EMULATOR_MB", "128"),
        ("TINA_GPU_EMULATOR_CONTEXT_MB", "120"),
    ];
    with_gpu_where(&settings, || {
        let memory = tina_model::gpu_memory(tina_model::DeviceName::Cuda(0)).unwrap();
        assert_eq!(memory.free, 128 << 20);
    })
}

/// Decoding and prefill use different attention kernels, and one pass can run both.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_sequences_decode_to_the_same_bits_in_a_batch_with_prefill_on_any_gpu() -> Result<(), String>
{
    with_gpu(|| {
        for config in [config("llama", 64, 6), gemma(), qwen3_5()] {
            let [_, gpu] = decoders(&config);
            let adapter = Adapter::random(4, &config, 3).unwrap();
            let mut cache = gpu.new_cache(3, 512).unwrap();
            let texts = [300, 17, 40].map(|n| tokens(n, n));
            let all = texts.each_ref().map(|text| &text[..]);
            let prompts = gpu.prefill(&mut cache, &all, Some(&adapter)).unwrap();
            let slots: [(usize, &[u32]); 3] = [(2, &[7, 8]), (0, &[5]), (1, &[6])];
            // A pass has a prefill chunk, two tokens of one sequence, and one token of each other
            // sequence.
            let mut pass = |chunk: usize, slots: &[(usize, &[u32])]| {
                for (slot, (prompt, _)) in prompts.iter().enumerate() {
                    cache.release(slot);
                    cache.attach(slot, prompt).unwrap();
                }
                let mut open = gpu.open_prompt(&mut cache, &tokens(50, 9)).unwrap();
                let mut beside = [(&mut open, chunk)];
                let beside = if chunk > 0 { &mut beside[..] } else { &mut [] };
                let mut logits = Vec::new();
                gpu.advance(&mut cache, beside, slots, Some(&adapter), &mut logits)
                    .unwrap();
                logits
            };
            let alone = slots.map(|slot| pass(0, &[slot])).concat();
            assert_eq!(pass(0, &slots), alone);
            for chunk in [1, 15, 50] {
                assert_eq!(pass(chunk, &slots)[VOCAB..], alone);
                assert_eq!(pass(chunk, &slots[1..])[VOCAB..], alone[VOCAB..]);
            }
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn decoding_works_without_graphs() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_GRAPHS", "0")], || {
        compare(&config("llama", 64, 3));
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn matmuls_may_need_a_workspace() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_WORKSPACE", "1048576")], || {
        compare(&config("llama", 64, 3));
    })
}

/// The KV cache grows in place to most of the GPU's memory, without affecting running sequences.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_kv_cache_grows_in_place() -> Result<(), String> {
    with_gpu_of(64, || {
        let config = config("llama", 64, 3);
        let [_, gpu] = decoders(&config);
        let adapter = Adapter::random(4, &config, 3).unwrap();
        let begin = || {
            let mut cache = gpu.new_cache(256, 512).unwrap();
            let prompts = gpu.prefill(&mut cache, &[&tokens(20, 1)], None).unwrap();
            cache.attach(0, &prompts[0].0).unwrap();
            cache
        };
        let mut cache = begin();
        let expected = [7, 8].map(|token| step(&gpu, &mut cache, &[(0, token)], &adapter));
        drop(cache);

        let mut cache = begin();
        assert_eq!(step(&gpu, &mut cache, &[(0, 7)], &adapter), expected[0]);
        let mut open = Vec::new();
        let error = loop {
            match gpu.open_prompt(&mut cache, &tokens(512, 1)) {
                Ok(prompt) => open.push(prompt),
                Err(error) => break error,
            }
        };
        assert!(error.is_out_of_memory(), "{error}");
        assert!(cache.bytes() > 48 << 20, "{} bytes", cache.bytes());
        assert_eq!(step(&gpu, &mut cache, &[(0, 8)], &adapter), expected[1]);
    })
}

/// Checks that the GPU still has memory to compute the log-probs of a few tokens when the KV cache
/// has reached its maximum size. The learner does such a computation after each step.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_gpu_full_of_keys_and_values_has_room_for_a_few_tokens() -> Result<(), String> {
    with_gpu_of(256, || {
        for config in [config("llama", 64, 3), qwen3_5()] {
            let [_, gpu] = decoders(&config);
            let mut cache = gpu.new_cache(256, 512).unwrap();
            let mut open = Vec::new();
            while let Ok(prompt) = gpu.open_prompt(&mut cache, &tokens(512, 1)) {
                open.push(prompt);
            }
            let small = [1, 2, 3].map(|seed| {
                let mut small = gpu.new_cache(1, 64).unwrap();
                let prompt = gpu.prefill(&mut small, &[&tokens(8, seed)], None);
                (prompt.unwrap(), small)
            });
            cache.reserve(0).unwrap();
            drop(small);
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn adapters_can_be_swapped_and_dropped_on_any_thread_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            tied_embeddings: true,
            ..config("qwen2", 64, 3)
        };
        let [cpu, gpu] = decoders(&config);
        let prompt = tokens(18, 4);
        let dist = Distribution::FULL;
        let mut cache = gpu.new_cache(2, 64).unwrap();
        let mut held = None;
        for (round, rank) in [2, 8, 3, 8].into_iter().enumerate() {
            // Load the adapter from its serialized form, as a worker does, and target only some
            // modules.
            let lora = LoraConfig {
                rank,
                alpha: 16.0,
                dropout: 0.0,
                rslora: false,
                target_modules: vec![LoraModule::Q, LoraModule::V, LoraModule::Down],
            };
            let fresh = Adapter::init(&lora, &config, round as u64).unwrap();
            let moved = fresh.parameters().into_iter().map(|t| (t + 0.05).unwrap());
            let file = fresh
                .with_parameters(moved.collect())
                .unwrap()
                .to_safetensors()
                .unwrap();
            let adapter = Adapter::from_safetensors(&file, &lora, &config, gpu.device()).unwrap();
            let probe = |decoder: &Decoder| {
                decoder
                    .sequence_log_probs(&prompt, Some(&adapter), &dist)
                    .unwrap()
            };
            let (expected, found) = (probe(&cpu), probe(&gpu));
            assert!(difference(&expected, &found) < CLOSE);
            let ranked = |decoder: &Decoder| -> Vec<f32> {
                let ranked = decoder
                    .top_log_probs(&prompt, 1, 1, Some(&adapter))
                    .unwrap();
                ranked.iter().filter_map(|place| place.logprob).collect()
            };
            let (expected, found) = (ranked(&cpu), ranked(&gpu));
            assert_eq!(found.len(), prompt.len() - 2);
            assert!(difference(&expected, &found) < CLOSE);
            let prompts = gpu.prefill(&mut cache, &[&prompt], Some(&adapter)).unwrap();
            cache.attach(0, &prompts[0].0).unwrap();
            step(&gpu, &mut cache, &[(0, 1)], &adapter);
            drop(prompts);
            cache.release(0);
            let (pages, _) = cache.pages_held();
            assert_eq!(pages, 0);
            // Drop the old adapter on a thread that has no CUDA context.
            let old = held.replace((adapter, cache.bytes()));
            if let Some((old, bytes)) = old {
                assert_eq!(bytes, cache.bytes());
                std::thread::spawn(move || drop(old)).join().unwrap();
            }
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn unsupported_devices_and_models_are_refused_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let error = tina_model::Device::open("cuda:1".parse().unwrap())
            .unwrap_err()
            .to_string();
        assert!(error.contains("only 1 GPU here: cuda:0 ("), "{error}");
        assert!(error.contains("--device cpu"), "{error}");
        let gpu = tina_model::Device::open(tina_model::DeviceName::Cuda(0)).unwrap();
        let config = config("llama", 96, 3);
        let weights = MapWeights::random(&config, 1).unwrap();
        let error = Decoder::load(&config, &weights, &LoadOptions::for_sampling(gpu));
        assert!(error.unwrap_err().to_string().contains("heads of 96"));
    })
}

/// Returns the error from opening a GPU that can't be used.
fn refused() -> String {
    tina_model::Device::open(tina_model::DeviceName::Cuda(0))
        .unwrap_err()
        .to_string()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn cublaslt_of_a_newer_cuda_than_the_drivers_is_named() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_DRIVER", "12040")], || {
        let error = refused();
        assert!(error.contains("cuBLASLt 13.0.0"), "{error}");
        assert!(error.contains("made for CUDA 12.4"), "{error}");
        assert!(error.contains("nvidia-driver-580"), "{error}");
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn cublaslt_that_is_older_than_the_gpu_is_named() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_CAPABILITY", "120"),
        ("TINA_GPU_EMULATOR_CUBLASLT", "120002"),
    ];
    with_gpu_where(&settings, || {
        let error = refused();
        assert!(error.contains("cuBLASLt 12.0.2"), "{error}");
        assert!(error.contains("nvidia-cublas-cu12>=12.8"), "{error}");
    })
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_memory_does_not_grow_with_adapters_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            hidden_size: 64,
            intermediate_size: 64,
            layers: 1,
            ..config("llama", 64, 3)
        };
        let [_, gpu] = decoders(&config);
        let mut cache = gpu.new_cache(1, 16).unwrap();
        let mut free = Vec::new();
        for round in 0..1000 {
            let adapter = Adapter::random(4, &config, round).unwrap();
            gpu.prefill(&mut cache, &[&[1]], Some(&adapter)).unwrap();
            free.push(cudarc::driver::result::mem_get_info().unwrap().0);
        }
        assert_eq!(free[10], free[999]);
    })
}
