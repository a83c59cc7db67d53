//! Checks batch invariance on a CPU. The log-probs that a worker records while decoding are
//! bit-identical to those that the learner computes over packed sequences, for any batch and any
//! top-k or top-p. The same holds for the logits of passes that mix chunked prefill and decoding.

use tina_model::{
    Adapter, Decoder, Device, Distribution, Dtype, ForwardOptions, KvCache, LoadOptions,
    MapWeights, ModelConfig, PackedRows, PendingPrefill, SamplingScratch,
};

const VOCAB: usize = 320;

fn config(model_type: &str) -> ModelConfig {
    if model_type == "gemma4_text" {
        return ModelConfig {
            vocab_size: VOCAB,
            ..crate::gpu::gemma4(16, 32)
        };
    }
    let recurrent = model_type == "qwen3_5_text";
    let layers = match model_type {
        "qwen3_5_text" => Some(["linear_attention", "full_attention"]),
        "lfm2" => Some(["conv", "full_attention"]),
        "gemma3_text" => Some(["sliding_attention", "full_attention"]),
        _ => None,
    };
    let activation = (model_type == "gemma3_text").then_some("gelu_pytorch_tanh");
    let json = serde_json::json!({
        "layer_types": layers, "sliding_window": 11, "use_sliding_window": false,
        "block_auto_adjust_ff_dim": false, "hidden_activation": activation,
        "partial_rotary_factor": recurrent.then_some(0.5), "linear_num_key_heads": 2,
        "linear_num_value_heads": 4, "linear_key_head_dim": 12, "linear_value_head_dim": 32,
        "model_type": model_type, "vocab_size": VOCAB, "hidden_size": 64, "intermediate_size": 96,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16,
        "max_position_embeddings": 256, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": true, "no_rope_layer_interval": 2, "attention_multiplier": 0.2,
        "residual_multiplier": 0.3,
    });
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

/// A sampled completion: tokens and the log-probs that were recorded.
type Completion = (Vec<u32>, Vec<f32>);

/// Samples the completions of each prompt with continuous batching, with up to `slots` sequences
/// running at once.
fn sample(
    decoder: &Decoder,
    adapter: &Adapter,
    dist: &Distribution,
    prompts: &[Vec<u32>],
    lengths: &[usize],
    slots: usize,
) -> Vec<Vec<Completion>> {
    let mut cache = decoder.new_cache(slots, 128).unwrap();
    let (mut scratch, mut logits) = (SamplingScratch::default(), Vec::new());
    let uniform = |p: usize, c: usize, t: usize| {
        (((p * 7 + c * 131 + t * 17) as f64) * 0.618_033_988_7).fract()
    };
    let mut out: Vec<Vec<Completion>> = prompts.iter().map(|_| Vec::new()).collect();
    let mut waiting: Vec<(usize, usize)> = (0..prompts.len())
        .flat_map(|p| (0..lengths.len()).map(move |c| (p, c)))
        .rev()
        .collect();
    for done in &mut out {
        done.resize(lengths.len(), (Vec::new(), Vec::new()));
    }
    let mut active: Vec<Option<(usize, usize)>> = vec![None; slots];
    loop {
        for slot in 0..slots {
            if active[slot].is_none()
                && let Some((p, c)) = waiting.pop()
            {
                let (kv, logits) = decoder
                    .prefill(&mut cache, &[&prompts[p]], Some(adapter))
                    .unwrap()
                    .remove(0);
                cache.attach(slot, &kv).unwrap();
                let first = dist.sample(&logits, uniform(p, c, 0), &mut scratch);
                out[p][c].0.push(first.token);
                out[p][c].1.push(first.logprob);
                active[slot] = Some((p, c));
            }
        }
        let step: Vec<(usize, u32)> = active
            .iter()
            .enumerate()
            .filter_map(|(slot, a)| a.map(|(p, c)| (slot, *out[p][c].0.last().unwrap())))
            .collect();
        if step.is_empty() {
            return out;
        }
        decoder
            .decode(&mut cache, &step, Some(adapter), &mut logits)
            .unwrap();
        let vocab = decoder.config().vocab_size;
        for ((slot, _), logits) in step.iter().zip(logits.chunks_exact(vocab)) {
            let (p, c) = active[*slot].unwrap();
            let place = &mut out[p][c];
            let sampled = dist.sample(logits, uniform(p, c, place.0.len()), &mut scratch);
            place.0.push(sampled.token);
            place.1.push(sampled.logprob);
            if place.0.len() >= lengths[c] {
                cache.release(*slot);
                active[*slot] = None;
            }
        }
    }
}

fn bits(completions: &[Vec<Completion>]) -> Vec<Vec<(Vec<u32>, Vec<u32>)>> {
    let one = |c: &Completion| (c.0.clone(), c.1.iter().map(|x| x.to_bits()).collect());
    completions
        .iter()
        .map(|g| g.iter().map(one).collect())
        .collect()
}

#[test]
fn recorded_and_recomputed_log_probs_are_equal_to_the_last_bit() {
    let formats = [Dtype::F32, Dtype::Bf16, Dtype::W8A8];
    let families = [
        "mistral",
        "qwen2",
        "qwen3",
        "smollm3",
        "granite",
        "qwen3_5_text",
        "lfm2",
        "gemma3_text",
        "gemma4_text",
    ];
    for (model_type, dtype) in families.iter().flat_map(|t| formats.map(|d| (t, d))) {
        let config = config(model_type);
        let weights = MapWeights::random(&config, 1).unwrap();
        let options = LoadOptions {
            dtype,
            ..LoadOptions::for_sampling(Device::Cpu)
        };
        let decoder = Decoder::load(&config, &weights, &options).unwrap();
        let adapter = Adapter::random(8, &config, 11).unwrap();
        let prompts: Vec<Vec<u32>> = vec![
            (3..20).collect(),
            vec![5],
            (100..133).map(|t| t * 2).collect(),
        ];
        let lengths = [2, 9, 30, 17];
        for dist in [
            Distribution::FULL,
            Distribution {
                temperature: 0.7,
                top_p: 0.9,
                top_k: 50,
                min_p: 0.01,
            },
        ] {
            let batched = sample(&decoder, &adapter, &dist, &prompts, &lengths, 5);
            let alone = sample(&decoder, &adapter, &dist, &prompts, &lengths, 1);
            assert_eq!(
                bits(&batched),
                bits(&alone),
                "{model_type}, {dtype:?}: a batch of 5 against 1"
            );
            let mut rows = PackedRows::new();
            let mut targets = Vec::new();
            for (prompt, group) in prompts.iter().zip(&batched) {
                let tokens: Vec<&[u32]> = group.iter().map(|c| c.0.as_slice()).collect();
                targets.extend(rows.push_group(prompt, &tokens));
            }
            let mut saved = decoder
                .forward(&rows, Some(&adapter), &ForwardOptions::default())
                .unwrap();
            let recorded = batched.iter().flatten().map(|c| &c.1);
            for (targets, recorded) in targets.iter().zip(recorded) {
                let again = decoder.log_probs(&mut saved, targets, &dist).unwrap();
                let again: Vec<u32> = again.iter().map(|t| t.logprob.to_bits()).collect();
                let recorded: Vec<u32> = recorded.iter().map(|x| x.to_bits()).collect();
                assert_eq!(
                    again, recorded,
                    "{model_type}, {dtype:?}: learner against worker"
                );
            }
        }
    }
}

/// A sequence, and its progress through prefill and decoding.
struct Walk {
    tokens: Vec<u32>,
    prompt: usize,
    open: Option<PendingPrefill>,
    /// The number of tokens that have been computed.
    done: usize,
}

/// Creates three sequences without a common prefix, each from its prompt length and total length.
fn walks(decoder: &Decoder, cache: &mut KvCache) -> Vec<Walk> {
    let walk = |(i, (prompt, whole)): (u32, (usize, usize))| {
        let token = |t: u32| (t * t * 7 + t * 3 + i * 31) % VOCAB as u32;
        let tokens: Vec<u32> = (0..whole as u32).map(token).collect();
        Walk {
            open: Some(decoder.open_prompt(cache, &tokens[..prompt]).unwrap()),
            tokens,
            prompt,
            done: 0,
        }
    };
    (0..).zip([(40, 70), (5, 60), (17, 19)]).map(walk).collect()
}

/// Runs all sequences to their end. Returns the sequence index, the number of computed tokens and
/// the logits for each output row.
fn run(decoder: &Decoder, adapter: &Adapter) -> Vec<(usize, usize, Vec<f32>)> {
    let mut cache = decoder.new_cache(3, 80).unwrap();
    let mut walks = walks(decoder, &mut cache);
    let (mut found, mut logits) = (Vec::new(), Vec::new());
    for pass in 0.. {
        // Sequences skip some passes. A decoding sequence usually takes one token, and sometimes
        // several.
        let share = |i: usize| match (pass * 5 + i * 3) % 7 {
            0 => 0,
            n => n * n % 12 + 1,
        };
        let (mut prompts, mut slots, mut of_slots, mut ends) = (vec![], vec![], vec![], vec![]);
        for (i, walk) in walks.iter_mut().enumerate() {
            let left = match &walk.open {
                Some(open) => open.remaining(),
                None => walk.tokens.len() - walk.done,
            };
            let several = walk.open.is_some() || pass % 3 == 0;
            let n = share(i).min(left).min(if several { 99 } else { 1 });
            if n == 0 {
                continue;
            }
            let next = walk.done + n;
            match &mut walk.open {
                Some(open) => {
                    prompts.push((open, n));
                    ends.push((i, next));
                }
                None => {
                    slots.push((i, &walk.tokens[walk.done..next]));
                    of_slots.push((i, next));
                }
            }
            walk.done = next;
        }
        if prompts.is_empty() && slots.is_empty() {
            continue;
        }
        decoder
            .advance(&mut cache, &mut prompts, &slots, Some(adapter), &mut logits)
            .unwrap();
        ends.extend(of_slots);
        assert_eq!(logits.len(), ends.len() * VOCAB);
        for ((i, end), logits) in ends.into_iter().zip(logits.chunks(VOCAB)) {
            found.push((i, end, logits.to_vec()));
        }
        for (i, walk) in walks.iter_mut().enumerate() {
            if let Some(open) = walk.open.take_if(|open| open.remaining() == 0) {
                assert_eq!(walk.done, walk.prompt);
                cache.attach(i, &open.finish().unwrap()).unwrap();
            }
        }
        if walks.iter().all(|walk| walk.done == walk.tokens.len()) {
            return found;
        }
    }
    unreachable!("passes without end")
}

#[test]
fn rows_are_the_same_in_whatever_pass_they_are_computed() {
    let cases = [
        ("qwen3", Dtype::F32),
        ("qwen3", Dtype::Bf16),
        ("qwen3", Dtype::W8A8),
        ("qwen3_5_text", Dtype::F32),
        ("lfm2", Dtype::F32),
        ("gemma3_text", Dtype::F32),
        ("gemma4_text", Dtype::Bf16),
    ];
    for (model_type, dtype) in cases {
        let config = config(model_type);
        let weights = MapWeights::random(&config, 1).unwrap();
        let adapter = Adapter::random(8, &config, 11).unwrap();
        let options = LoadOptions {
            dtype,
            ..LoadOptions::for_sampling(Device::Cpu)
        };
        let decoder = Decoder::load(&config, &weights, &options).unwrap();
        let found = run(&decoder, &adapter);
        assert!(found.len() > 60);
        let mut cache = decoder.new_cache(1, 80).unwrap();
        let whole = walks(&decoder, &mut cache);
        for (i, end, logits) in found {
            let prefix = &whole[i].tokens[..end];
            let alone = decoder.prefill(&mut cache, &[prefix], Some(&adapter));
            let alone = alone.unwrap().remove(0).1;
            for (a, b) in logits.iter().zip(&alone) {
                assert_eq!(a.to_bits(), b.to_bits(), "{i} at {end}: {a} for {b}");
            }
        }
    }
}

#[test]
fn a_pass_that_fails_leaves_prompts_and_slots_as_they_were() {
    let config = config("qwen3");
    let weights = MapWeights::random(&config, 1).unwrap();
    let adapter = Adapter::random(8, &config, 11).unwrap();
    let decoder =
        Decoder::load(&config, &weights, &LoadOptions::for_sampling(Device::Cpu)).unwrap();
    let mut cache = decoder.new_cache(2, 12).unwrap();
    let kv = decoder.prefill(&mut cache, &[&[1, 2, 3]], Some(&adapter));
    cache.attach(0, &kv.unwrap().remove(0).0).unwrap();
    let mut open = decoder.open_prompt(&mut cache, &[4; 10]).unwrap();
    let mut logits = Vec::new();
    let long = [5; 10];
    let slots: [&[(usize, &[u32])]; 6] = [
        &[],
        &[(0, &[])],
        &[(0, &[VOCAB as u32])],
        &[(0, &long)],
        &[(1, &[5])],
        &[(0, &[5]), (0, &[6])],
    ];
    for (case, slots) in slots.into_iter().enumerate() {
        let rows = if case == 0 { 11 } else { 4 };
        let done = decoder.advance(
            &mut cache,
            &mut [(&mut open, rows)],
            slots,
            Some(&adapter),
            &mut logits,
        );
        assert!(done.is_err(), "case {case}");
        assert_eq!((open.remaining(), cache.len(0), cache.len(1)), (10, 3, 0));
    }
    assert!(
        decoder
            .advance(&mut cache, &mut [], &[], None, &mut logits)
            .is_err()
    );
    assert!(open.finish().is_err(), "rows are missing");
}
