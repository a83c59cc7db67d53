use candle_core::{D, DType, Device};

mod reference;

use self::reference::Reference;
use candle_core::Tensor;

use super::*;
use crate::cpu::{CpuActivations, CpuModel};
use crate::{Distribution, Dtype, LoadOptions, MapWeights, ModelConfig, Target};

fn config(model_type: &str) -> ModelConfig {
    let json = serde_json::json!({
        "model_type": model_type, "vocab_size": 40, "hidden_size": 16, "intermediate_size": 24,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2,
        "head_dim": 4, "max_position_embeddings": 64, "rms_norm_eps": 1e-6,
        "hidden_act": "silu", "tie_word_embeddings": model_type == "llama",
        // The config keys below apply only to specific model families; other families ignore them.
        "no_rope_layer_interval": 2, "embedding_multiplier": 3.0, "attention_multiplier": 0.8,
        "residual_multiplier": 0.3, "logits_scaling": 0.5,
        "shared_intermediate_size": 24, "position_embedding_type": "rope",
        "rope_parameters": {"llama_4_scaling_beta": 0.4, "original_max_position_embeddings": 2},
    });
    let mut json = json;
    if ["phi3", "qwen3_5_text"].contains(&model_type) {
        json["partial_rotary_factor"] = 0.5.into();
    }
    if model_type == "lfm2" {
        json["layer_types"] = ["conv", "full_attention"].to_vec().into();
        json["block_auto_adjust_ff_dim"] = false.into();
    }
    if model_type == "gemma3_text" {
        json["hidden_act"] = "gelu_pytorch_tanh".into();
        json["layer_types"] = ["sliding_attention", "full_attention"].to_vec().into();
        json["sliding_window"] = 3.into();
        json["query_pre_attn_scalar"] = 7.into();
    }
    if model_type == "gemma4_text" {
        json["hidden_act"] = "gelu_pytorch_tanh".into();
        json["num_hidden_layers"] = 4.into();
        json["layer_types"] = ["sliding_attention", "full_attention"].repeat(2).into();
        json["sliding_window"] = 3.into();
        json["global_head_dim"] = 8.into();
        json["num_kv_shared_layers"] = 2.into();
        json["use_double_wide_mlp"] = true.into();
        json["hidden_size_per_layer_input"] = 6.into();
        json["vocab_size_per_layer_input"] = 40.into();
        json["final_logit_softcapping"] = 2.into();
    }
    if model_type == "qwen3_5_text" {
        json["layer_types"] = ["linear_attention", "full_attention"].to_vec().into();
        json["linear_num_key_heads"] = 2.into();
        json["linear_num_value_heads"] = 4.into();
        json["linear_key_head_dim"] = 6.into();
        json["linear_value_head_dim"] = 16.into();
    }
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

fn load(config: &ModelConfig, weights: &MapWeights, dtype: Dtype) -> Decoder {
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_training(crate::Device::Cpu)
    };
    Decoder::load(config, weights, &options).unwrap()
}

fn rows() -> (PackedRows, Vec<Target>, Vec<f32>) {
    let mut rows = PackedRows::new();
    let mut targets = Vec::new();
    let groups: [(&[u32], &[&[u32]]); 2] = [
        (&[1, 2, 3], &[&[4, 5, 6], &[7], &[8, 9]]),
        (&[11, 12], &[&[13, 14, 15, 16]]),
    ];
    for (prompt, completions) in groups {
        targets.extend(rows.push_group(prompt, completions).concat());
    }
    let d = (0..targets.len()).map(|i| ((i * 5) as f32).cos()).collect();
    (rows, targets, d)
}

/// Computes the loss Σ d_i · log_prob_i in double precision.
fn loss(policy: &Reference<'_>, adapter: &Adapter) -> f64 {
    let (rows, targets, d) = rows();
    let logits = policy.logits(&rows, adapter).unwrap();
    let log_sum = logits.log_sum_exp(D::Minus1).unwrap();
    let log_sum = log_sum.to_vec1::<f64>().unwrap();
    let logits = logits.to_vec2::<f64>().unwrap();
    let term = |(t, d): (&Target, &f32)| {
        let row = t.row as usize;
        f64::from(*d) * (logits[row][t.token as usize] - log_sum[row])
    };
    targets.iter().zip(&d).map(term).sum()
}

fn gradients(decoder: &Decoder, adapter: &Adapter, options: ForwardOptions) -> Vec<Vec<f32>> {
    filtered_gradients(decoder, adapter, options, &rows().2, 0.0)
}

fn filtered_gradients(
    decoder: &Decoder,
    adapter: &Adapter,
    options: ForwardOptions,
    logprob_grads: &[f32],
    filter: f32,
) -> Vec<Vec<f32>> {
    let (rows, targets, _) = rows();
    let mut saved = decoder.forward(&rows, Some(adapter), &options).unwrap();
    decoder
        .log_probs(&mut saved, &targets, &Distribution::FULL)
        .unwrap();
    let mut sums = decoder.gradients();
    decoder
        .filtered_backward(saved, logprob_grads, adapter, filter, &mut sums)
        .unwrap();
    let found = sums.into_tensors(adapter).unwrap().unwrap();
    found
        .iter()
        .map(|g| g.flatten_all().unwrap().to_vec1().unwrap())
        .collect()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_lora_gradients_equal_finite_differences_in_f64() {
    for (model_type, dropout) in [
        ("llama", None),
        ("qwen2", Some(Dropout { p: 0.3, seed: 4 })),
        ("qwen3", None),
        ("smollm3", None),
        ("ministral3", None),
        // Phi-3 applies RoPE to half of each head, and its fused QKV projection has one LoRA A.
        ("phi3", None),
        ("granite", None),
        // The fused gate and up projection has one LoRA A.
        ("granitemoehybrid", None),
        // Qwen3.5 has a DeltaNet layer, followed by gated attention.
        ("qwen3_5_text", Some(Dropout { p: 0.3, seed: 4 })),
        // LFM2 has a short convolution, followed by attention.
        ("lfm2", None),
        // Gemma 3 has sliding-window and full attention, GELU, and output norms.
        ("gemma3_text", None),
    ] {
        let config = config(model_type);
        let weights = MapWeights::random(&config, 9).unwrap();
        let double = Reference {
            config: &config,
            weights: &weights,
            dropout,
        };
        let single = Adapter::random(3, &config, 2).unwrap();
        let wide = |t: &Tensor| t.to_dtype(DType::F64).unwrap();
        let parameters: Vec<Tensor> = single.parameters().iter().map(wide).collect();
        let options = ForwardOptions {
            save: SavePolicy::ALL,
            dropout,
        };
        let found = gradients(&load(&config, &weights, Dtype::F32), &single, options);
        for (i, parameter) in parameters.iter().enumerate() {
            let n = parameter.elem_count();
            for at in [0, n / 3, n - 1] {
                let moved = |by: f64| {
                    let mut all = parameters.clone();
                    let mut values = parameter.flatten_all().unwrap().to_vec1().unwrap();
                    let value: &mut f64 = &mut values[at];
                    *value += by;
                    all[i] = Tensor::from_vec(values, parameter.dims(), &Device::Cpu).unwrap();
                    loss(&double, &single.with_parameters(all).unwrap())
                };
                let h = 1e-5;
                let want = (moved(h) - moved(-h)) / (2.0 * h);
                let got = found[i][at];
                let error = (f64::from(got) - want).abs();
                assert!(
                    error < 2e-4 * (1.0 + want.abs()),
                    "{model_type} {}[{at}]: {got} against {want}",
                    single.parameter_names()[i]
                );
            }
        }
    }
}

fn relative_squared_error(found: &[f32], exact: &[f32]) -> f32 {
    let error: f32 = exact.iter().zip(found).map(|(a, b)| (a - b).powi(2)).sum();
    error / exact.iter().map(|a| a * a).sum::<f32>()
}

#[test]
fn gradient_filtering_is_exact_for_zero_rows_and_close_for_small_ones() {
    let dropout = Some(Dropout { p: 0.2, seed: 8 });
    for (model_type, dtype, dropout) in [
        ("llama", Dtype::Bf16, None),
        ("qwen3", Dtype::F32, dropout),
        ("qwen3_5_text", Dtype::F32, None),
        ("lfm2", Dtype::F32, None),
        ("gemma3_text", Dtype::W8A8, None),
        ("gemma4_text", Dtype::Bf16, None),
    ] {
        let config = config(model_type);
        let decoder = load(&config, &MapWeights::random(&config, 9).unwrap(), dtype);
        let adapter = Adapter::random(3, &config, 2).unwrap();
        let options = ForwardOptions {
            save: SavePolicy::ALL,
            dropout,
        };
        let run =
            |d: &[f32], filter| filtered_gradients(&decoder, &adapter, options, d, filter).concat();

        let sparse = [0.0, 1.0, 0.0, 0.0, 0.0, -1.0, 0.0, 0.5, 0.0, 0.0];
        let share = relative_squared_error(&run(&sparse, 1e-30), &run(&sparse, 0.0));
        // With dropout, the terms of an input's gradient are added in another order.
        let rounding = if dropout.is_some() { 1e-11 } else { 0.0 };
        assert!(share <= rounding, "{model_type}: {share}");
        assert!(run(&[0.0; 10], 0.01).iter().all(|value| *value == 0.0));

        let skewed = sparse.map(|d| d + 0.003);
        let share = relative_squared_error(&run(&skewed, 1e-4), &run(&skewed, 0.0));
        // Each of the 15 linear layers may add an error of the tolerance's size.
        assert!(share > 0.0 && share < 15e-4, "{model_type}: {share}");
    }
}

#[test]
fn activation_checkpointing_gives_the_same_gradient_bits() {
    let dropout = Some(Dropout { p: 0.2, seed: 8 });
    let cases = [
        ("qwen3", Dtype::F32),
        ("qwen3", Dtype::Bf16),
        ("qwen3", Dtype::W8A8),
        ("qwen3_5_text", Dtype::F32),
        ("gemma4_text", Dtype::Bf16),
    ];
    for (model_type, dtype) in cases {
        let config = ModelConfig {
            layers: 4,
            ..config(model_type)
        };
        let weights = MapWeights::random(&config, 9).unwrap();
        let adapter = Adapter::random(3, &config, 2).unwrap();
        let decoder = load(&config, &weights, dtype);
        let run = |keep| {
            gradients(
                &decoder,
                &adapter,
                ForwardOptions {
                    save: keep,
                    dropout,
                },
            )
        };
        let all = run(SavePolicy::ALL);
        assert_eq!(all, run(SavePolicy::INPUTS));
        let (rows, targets, _) = rows();
        let shape = PassShape::for_rows(&rows, targets.len());
        let memory = decoder.pass_memory(&shape, Some(adapter.config()));
        // Saving 3 of 4 layers isn't tested: recomputing the fourth takes more memory than saving
        // it.
        for kept in 1..3 {
            let bytes = memory.activations(kept);
            assert_eq!(memory.layers_saved(bytes), kept);
            assert_eq!(all, run(SavePolicy::Activations { bytes }), "{kept} kept");
        }
    }
}

fn share(decoder: &Decoder, adapter: &Adapter, bytes: usize) {
    let shared = crate::SharedAdapter {
        digest: Vec::new(),
        adapter: adapter.clone(),
        probe: Vec::new(),
        probe_logprobs: Vec::new(),
    };
    decoder.share_adapter(shared, bytes);
}

/// Samples all rows of [`rows`]. Two of the sequences are equal.
fn sample_all_rows(decoder: &Decoder, adapter: &Adapter) {
    let mut cache = decoder.new_cache(4, 16).unwrap();
    let mut logits = Vec::new();
    for (tokens, slots) in [(&[1, 2, 3][..], 0..3), (&[11, 12][..], 3..4)] {
        let mut prompt = decoder
            .open_prompt(&mut cache, tokens)
            .unwrap()
            .for_training(true);
        let next = &mut [(&mut prompt, tokens.len())];
        decoder
            .advance(&mut cache, next, &[], Some(adapter), &mut logits)
            .unwrap();
        let prompt = prompt.finish().unwrap();
        for slot in slots {
            cache.attach(slot, &prompt).unwrap();
        }
    }
    for next in [
        &[(0, 4), (1, 4), (2, 8), (3, 13)][..],
        &[(0, 5), (1, 5), (3, 14)],
        &[(3, 15)],
    ] {
        decoder
            .decode(&mut cache, next, Some(adapter), &mut logits)
            .unwrap();
    }
}

#[test]
fn reuse_changes_no_bit_with_any_budget_or_with_the_memory_of_an_earlier_adapter() {
    for model_type in ["gemma3_text", "gemma4_text", "qwen3_5_text", "lfm2"] {
        check_reuse(config(model_type));
    }
}

fn check_reuse(config: ModelConfig) {
    let weights = MapWeights::random(&config, 9).unwrap();
    let decoder = load(&config, &weights, Dtype::Bf16);
    let model = (&*decoder.backend as &dyn Any)
        .downcast_ref::<CpuModel>()
        .unwrap();
    let results = |adapter: &Adapter| {
        let keep = ForwardOptions {
            save: SavePolicy::ALL,
            dropout: None,
        };
        let logprobs =
            decoder.sequence_log_probs(&[11, 12, 13, 14], Some(adapter), &Distribution::FULL);
        (logprobs.unwrap(), gradients(&decoder, adapter, keep))
    };
    let (rows, targets, _) = rows();
    let token = decoder.pass_memory(&PassShape::at_most(1, 1), None);

    for (seed, tokens) in [(1, 2), (2, 4), (3, 4), (4, 100), (5, 100)] {
        let adapter = Adapter::random(3, &config, seed).unwrap();
        let computed = results(&adapter);
        share(&decoder, &adapter, tokens * token.activations(token.layers));
        sample_all_rows(&decoder, &adapter);

        let found = model.find_rows(&rows, Some(&adapter)).unwrap();
        let fits = tokens > rows.len();
        assert_eq!(found.missing.is_empty(), fits);
        let target_rows = targets.iter().map(|target| target.row as usize);
        assert_eq!(found.read_logits(target_rows, &mut Vec::new()), fits);
        assert_eq!(results(&adapter), computed, "room for {tokens} tokens");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
fn sampled_rows_are_freed_only_if_training_needs_their_memory() {
    let config = config("llama");
    let weights = MapWeights::random(&config, 9).unwrap();
    let decoder = load(&config, &weights, Dtype::Bf16);
    let model = (&*decoder.backend as &dyn Any)
        .downcast_ref::<CpuModel>()
        .unwrap();
    let adapter = Adapter::random(3, &config, 1).unwrap();
    share(&decoder, &adapter, 1 << 20);
    sample_all_rows(&decoder, &adapter);
    let (rows, _, _) = rows();

    model.make_room_for_training(1);
    assert!(model.find_rows(&rows, Some(&adapter)).is_some());
    model.make_room_for_training(usize::MAX);
    assert!(model.find_rows(&rows, Some(&adapter)).is_none());
}

#[test]
fn rows_that_sampling_has_computed_give_the_same_gradient_bits() {
    for model_type in [
        "llama",
        "qwen2",
        "qwen3",
        "smollm3",
        "ministral3",
        "phi3",
        "granite",
        "granitemoehybrid",
        "gemma3_text",
        "gemma4_text",
    ] {
        let config = config(model_type);
        let weights = MapWeights::random(&config, 9).unwrap();
        let decoder = load(&config, &weights, Dtype::Bf16);
        let [adapter, other] = [4, 5].map(|seed| Adapter::random(3, &config, seed).unwrap());
        let keep = ForwardOptions {
            save: SavePolicy::ALL,
            dropout: None,
        };
        let computed = gradients(&decoder, &adapter, keep);

        share(&decoder, &adapter, usize::MAX);
        let mut cache = decoder.new_cache(2, 16).unwrap();
        let mut logits = Vec::new();
        for (prompt, for_learning) in [([1, 2, 3], true), ([11, 12, 13], false)] {
            let prompt = decoder.open_prompt(&mut cache, &prompt).unwrap();
            let mut prompt = prompt.for_training(for_learning);
            let next = &mut [(&mut prompt, 3)];
            decoder
                .advance(&mut cache, next, &[], Some(&adapter), &mut logits)
                .unwrap();
            let prompt = prompt.finish().unwrap();
            let slot = usize::from(!for_learning);
            cache.attach(slot, &prompt).unwrap();
        }
        for tokens in [[4, 14], [5, 15]] {
            let next = [(0, tokens[0]), (1, tokens[1])];
            decoder
                .decode(&mut cache, &next, Some(&adapter), &mut logits)
                .unwrap();
        }
        let Some(model) = (&*decoder.backend as &dyn Any).downcast_ref::<CpuModel>() else {
            panic!("expected the CPU backend");
        };
        // Only the prompt with token IDs 1, 2, 3 and its completion 4, 5 have activations that
        // training can reuse.
        let found = model.find_rows(&rows().0, Some(&adapter)).unwrap();
        assert_eq!(found.missing, [5, 6, 7, 8, 9, 10]);
        drop(found);
        assert!(model.find_rows(&rows().0, Some(&other)).is_none());
        assert_eq!(
            gradients(&decoder, &adapter, keep),
            computed,
            "{model_type}"
        );
    }
}

#[test]
fn gradients_are_the_same_whether_weights_were_packed_for_them_before_or_not() {
    for (model_type, dtype) in [
        ("llama", Dtype::F32),
        ("qwen3", Dtype::F32),
        ("qwen3_5_text", Dtype::F32),
        ("llama", Dtype::Bf16),
    ] {
        let config = config(model_type);
        let weights = MapWeights::random(&config, 9).unwrap();
        let adapter = Adapter::random(3, &config, 2).unwrap();
        let run = |train| {
            let options = LoadOptions {
                device: crate::Device::Cpu,
                dtype,
                train,
            };
            let decoder = Decoder::load(&config, &weights, &options).unwrap();
            let memory = decoder.pass_memory(&PassShape::default(), None);
            let options = ForwardOptions {
                save: SavePolicy::ALL,
                dropout: None,
            };
            (memory.weights, gradients(&decoder, &adapter, options))
        };
        let ((both, before), (one, now)) = (run(true), run(false));
        assert!(one < both, "{model_type}: {one} and {both} bytes");
        if dtype == Dtype::F32 {
            assert_eq!(before, now, "{model_type}");
        }
        // Quantized weights are rounded again when they are transposed, so allow a tolerance.
        for (before, now) in before.iter().flatten().zip(now.iter().flatten()) {
            assert!(
                (before - now).abs() < 1e-3 * (1.0 + before.abs()),
                "{before} {now}"
            );
        }
    }
}

/// Packs a batch of `groups` prompts. Each prompt has 5 tokens, and 3 completions of `len` tokens.
fn groups(groups: u32, len: u32) -> (PackedRows, Vec<Target>) {
    let mut rows = PackedRows::new();
    let mut targets = Vec::new();
    for group in 0..groups {
        let prompt: Vec<u32> = (0..5).map(|i| (group + i) % 40).collect();
        let completions: Vec<Vec<u32>> = (0..3)
            .map(|c| (0..len).map(|i| (group + 7 * c + i) % 40).collect())
            .collect();
        let completions: Vec<&[u32]> = completions.iter().map(Vec::as_slice).collect();
        targets.extend(rows.push_group(&prompt, &completions).concat());
    }
    (rows, targets)
}

#[test]
fn saved_activations_match_the_estimate_and_the_pool_stays_within_the_largest_pass() {
    for model_type in ["llama", "qwen3", "qwen3_5_text", "gemma4_text"] {
        let config = ModelConfig {
            layers: 5,
            ..config(model_type)
        };
        let weights = MapWeights::random(&config, 9).unwrap();
        let decoder = load(&config, &weights, Dtype::Auto);
        let Some(model) = (&*decoder.backend as &dyn Any).downcast_ref::<CpuModel>() else {
            panic!("expected the CPU backend");
        };
        let adapter = Adapter::random(3, &config, 2).unwrap();
        let mut largest = 0;
        // Alternate small passes that save all layers with large passes that save few.
        for (n, len, kept) in [
            (1, 6, 5),
            (9, 9, 1),
            (2, 4, 5),
            (6, 9, 2),
            (1, 6, 5),
            (9, 9, 0),
        ] {
            let (rows, targets) = groups(n, len);
            let shape = PassShape::for_rows(&rows, targets.len());
            let memory = decoder.pass_memory(&shape, Some(adapter.config()));
            let bytes = memory.activations(kept);
            let options = ForwardOptions {
                save: SavePolicy::Activations { bytes },
                dropout: None,
            };
            let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
            let own = kept * (memory.layer - memory.input);
            largest = own.max(largest);
            let Some(cpu_saved) = saved.backend.downcast_ref::<CpuActivations>() else {
                panic!("expected activations on the CPU");
            };
            let held = cpu_saved.layers.bytes();
            let formula = own + 5 * memory.input;
            // If a model's layers differ, the memory estimate is only an upper bound.
            let exact = config.recurrent.is_none() && config.shared_kv.is_none();
            // The pass may hold more than the estimate, because it reuses buffers of a larger pass.
            assert!(
                held >= formula || !exact,
                "{model_type}, {kept} of {n}: {held} < {formula}"
            );
            let most = largest + 5 * memory.input;
            let all = held + model.pool.bytes();
            let slack = 9 * 32 * 64;
            assert!(
                all <= most + slack,
                "{model_type}, {kept} of {n}: {all} > {most}"
            );
            decoder
                .log_probs(&mut saved, &targets, &Distribution::FULL)
                .unwrap();
            let mut sums = decoder.gradients();
            let logprob_grads = vec![1.0; targets.len()];
            decoder
                .backward(saved, &logprob_grads, &adapter, &mut sums)
                .unwrap();
            let pool = model.pool.bytes();
            assert!(
                pool <= largest && (pool >= own || !exact),
                "{own}, {pool}, {largest}"
            );
        }
    }
}

#[test]
fn a_pass_that_ends_early_gives_its_memory_back() {
    let config = config("llama");
    let weights = MapWeights::random(&config, 9).unwrap();
    let decoder = load(&config, &weights, Dtype::Auto);
    let Some(model) = (&*decoder.backend as &dyn Any).downcast_ref::<CpuModel>() else {
        panic!("expected the CPU backend");
    };
    let adapter = Adapter::random(3, &config, 2).unwrap();
    let (rows, targets, _) = rows();
    let options = ForwardOptions {
        save: SavePolicy::ALL,
        dropout: None,
    };
    let pass = || decoder.forward(&rows, Some(&adapter), &options).unwrap();
    drop(pass());
    let pool = model.pool.bytes();
    assert!(pool > 0);
    let mut saved = pass();
    assert_eq!(model.pool.bytes(), 0);
    decoder
        .log_probs(&mut saved, &targets, &Distribution::FULL)
        .unwrap();
    let refused = decoder.backward(saved, &[1.0], &adapter, &mut decoder.gradients());
    assert!(refused.is_err());
    assert_eq!(model.pool.bytes(), pool);
}

/// Data-parallel training computes each pass separately, and sends gradients as flat vectors.
#[test]
fn gradients_are_joined_in_any_order_and_come_back_from_their_values() {
    let config = config("llama");
    let weights = MapWeights::random(&config, 9).unwrap();
    let adapter = Adapter::random(3, &config, 2).unwrap();
    let decoder = load(&config, &weights, Dtype::F32);
    let pass = |scale: f32, gradients: &mut Gradients| {
        let (rows, targets, d) = rows();
        let options = ForwardOptions {
            save: SavePolicy::ALL,
            dropout: None,
        };
        let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
        decoder
            .log_probs(&mut saved, &targets, &Distribution::FULL)
            .unwrap();
        let d: Vec<f32> = d.iter().map(|d| d * scale).collect();
        decoder.backward(saved, &d, &adapter, gradients).unwrap();
    };
    let alone = |scale: f32| {
        let mut gradients = decoder.gradients();
        pass(scale, &mut gradients);
        gradients
    };
    let bits = |gradients: &Gradients| -> Vec<u32> {
        let values = gradients.to_values().unwrap();
        values.iter().map(|value| value.to_bits()).collect()
    };
    let (a, b) = (alone(0.37), alone(-1.91));
    let elements = bits(&a).into_iter().zip(bits(&b));
    let sum = |(a, b)| (f32::from_bits(a) + f32::from_bits(b)).to_bits();
    let want: Vec<u32> = elements.map(sum).collect();
    let mut there = alone(0.37);
    there.add(b).unwrap();
    let mut back = alone(-1.91);
    back.add(a).unwrap();
    assert!(bits(&there) == want && bits(&back) == want);
    // Empty gradients flatten to an empty vector, and other gradients can be added to them.
    let mut empty = decoder.gradients();
    empty.add(there).unwrap();
    assert_eq!(bits(&empty), want);
    assert!(decoder.gradients().to_values().unwrap().is_empty());

    let values = empty.to_values().unwrap();
    let again = decoder.gradients_from_values(&adapter, &values).unwrap();
    let flat = |gradients: Gradients| -> Vec<Vec<f32>> {
        let tensors = gradients.into_tensors(&adapter).unwrap().unwrap();
        let flat = |t: &Tensor| t.flatten_all().unwrap().to_vec1().unwrap();
        tensors.iter().map(flat).collect()
    };
    assert_eq!(flat(again), flat(empty));
    assert!(
        decoder
            .gradients_from_values(&adapter, &values[1..])
            .is_err()
    );
}

/// Creates random weights, rounded to bf16, whose LM head is scaled by `sharpness`.
fn rounded_weights(config: &ModelConfig, sharpness: f64) -> MapWeights {
    let mut weights = MapWeights::random(config, 9).unwrap();
    for (name, tensor) in &mut weights.0 {
        let factor = if name == "lm_head.weight" {
            sharpness
        } else {
            1.0
        };
        let scaled = (&*tensor * factor).unwrap();
        *tensor = scaled
            .to_dtype(DType::BF16)
            .unwrap()
            .to_dtype(DType::F32)
            .unwrap();
    }
    weights
}

#[test]
fn gradients_in_bf16_and_w8a8_are_those_of_f64_also_where_the_policy_is_sure() {
    let config = config("qwen2");
    // With the larger LM head scale (`sharpness`), the model is very confident: half of the
    // log-probs are above −0.002.
    for (dtype, sharpness) in [(Dtype::Bf16, 1.0), (Dtype::Bf16, 60.0), (Dtype::W8A8, 1.0)] {
        let weights = rounded_weights(&config, sharpness);
        let load = |dtype| load(&config, &weights, dtype);
        let adapter = Adapter::random(3, &config, 2).unwrap();
        let likeliest = |decoder: &Decoder, targets: &mut Vec<Target>, rows: &PackedRows| {
            // Each row's target becomes the token that the model would choose there.
            let mut saved = decoder
                .forward(rows, Some(&adapter), &ForwardOptions::default())
                .unwrap();
            for target in targets.iter_mut() {
                let all: Vec<Target> = (0..40)
                    .map(|token| Target {
                        row: target.row,
                        token,
                    })
                    .collect();
                let found = decoder
                    .log_probs(&mut saved, &all, &Distribution::FULL)
                    .unwrap();
                let best = (0..40)
                    .max_by(|a, b| found[*a].logprob.total_cmp(&found[*b].logprob))
                    .unwrap();
                target.token = best as u32;
            }
        };
        let (rows, mut targets, d) = rows();
        likeliest(&load(Dtype::F32), &mut targets, &rows);
        let run = |decoder: &Decoder| -> (Vec<f32>, Vec<f32>) {
            let options = ForwardOptions {
                save: SavePolicy::ALL,
                dropout: None,
            };
            let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
            let found = decoder
                .log_probs(&mut saved, &targets, &Distribution::FULL)
                .unwrap();
            let mut sums = decoder.gradients();
            decoder.backward(saved, &d, &adapter, &mut sums).unwrap();
            let tensors = sums.into_tensors(&adapter).unwrap().unwrap();
            let flat = |t: &Tensor| t.flatten_all().unwrap().to_vec1::<f32>().unwrap();
            (
                tensors.iter().flat_map(flat).collect(),
                found.iter().map(|t| t.logprob).collect(),
            )
        };
        // The f32 path is the reference, because an earlier test checks it against finite
        // differences.
        let (want, logprobs) = run(&load(Dtype::F32));
        let (got, _) = run(&load(dtype));
        if sharpness > 1.0 {
            let sure = logprobs.iter().filter(|p| **p > -0.002).count();
            assert!(2 * sure >= logprobs.len(), "{logprobs:?}");
        }
        let dot = |a: &[f32], b: &[f32]| -> f64 {
            let terms = a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b));
            terms.sum()
        };
        let cosine = dot(&got, &want) / (dot(&got, &got) * dot(&want, &want)).sqrt();
        let size = (dot(&got, &got) / dot(&want, &want)).sqrt();
        assert!(
            // The gradient's norm gets a wide tolerance, because very peaked logits are sensitive
            // to bf16 rounding.
            cosine > 0.99 && (size - 1.0).abs() < 0.25,
            "{dtype:?}, sharpness {sharpness}: cosine {cosine}, {size} times as large"
        );
    }
}

#[test]
fn predicted_gradients_never_change_the_result() {
    let config = config("qwen2");
    let weights = MapWeights::random(&config, 9).unwrap();
    // A model in f32 never saves its probabilities, as if they were too large.
    let decoder = load(&config, &weights, Dtype::F32);
    let adapter = Adapter::random(3, &config, 2).unwrap();
    let (rows, targets, _) = rows();
    let targets = targets.repeat(15);
    let grads: Vec<f32> = (0..targets.len()).map(|i| (i as f32).cos()).collect();
    let allowed = vec![AllowedTokens::default(); targets.len()];

    // Returns whether the LM head was backpropagated in the forward pass, and the gradient.
    let run = |predict: Option<PredictGrads<'_>>| {
        let options = ForwardOptions {
            save: SavePolicy::ALL,
            dropout: None,
        };
        let mut saved = decoder.forward(&rows, Some(&adapter), &options).unwrap();
        decoder
            .log_probs_before_backward(&mut saved, &targets, &allowed, &Distribution::FULL, predict)
            .unwrap();
        let activations: &CpuActivations = saved.backend.downcast_ref().unwrap();
        let is_early = activations.scored.as_ref().unwrap().early.is_some();
        let mut sums = decoder.gradients();
        decoder
            .backward(saved, &grads, &adapter, &mut sums)
            .unwrap();
        let tensors = sums.into_tensors(&adapter).unwrap().unwrap();
        let flat = |t: &Tensor| t.flatten_all().unwrap().to_vec1::<f32>().unwrap();
        (is_early, tensors.iter().flat_map(flat).collect::<Vec<_>>())
    };

    let (is_early, expected) = run(None);
    assert!(!is_early);
    assert_eq!(run(Some(&|_| grads.clone())), (true, expected.clone()));
    let wrong = vec![1.0; targets.len()];
    assert_eq!(run(Some(&|_| wrong.clone())), (true, expected.clone()));
    let changing = |so_far: &[TokenLogProb]| vec![so_far.len() as f32; targets.len()];
    assert_eq!(run(Some(&changing)), (false, expected));
}

#[test]
fn backward_fails_without_saved_activations() {
    let config = config("llama");
    let weights = MapWeights::random(&config, 9).unwrap();
    let decoder = load(&config, &weights, Dtype::Auto);
    let (rows, targets, d) = rows();
    let adapter = Adapter::random(3, &config, 2).unwrap();
    let mut saved = decoder
        .forward(&rows, Some(&adapter), &ForwardOptions::default())
        .unwrap();
    decoder
        .log_probs(&mut saved, &targets, &Distribution::FULL)
        .unwrap();
    assert!(matches!(
        decoder.backward(saved, &d, &adapter, &mut decoder.gradients()),
        Err(ModelError::OutOfRange(_))
    ));
}
