//! Estimates a run's time on GPUs with a roofline model, from memory bandwidth and peak FLOP/s.

use tina_config::RunConfig;
use tina_device::DeviceName;
use tina_model::{Dtype, GpuSpeed, LoraConfig, ModelConfig, PassMemory, PassShape};

/// The fraction of peak bandwidth and FLOP/s that a run is assumed to reach. This is a guess that
/// hasn't been checked on a GPU.
const EFFICIENCY: f64 = 0.5;
/// The bytes per second at which learner ranks are assumed to exchange adapters and gradients.
const RANK_BANDWIDTH: f64 = 0.5e9;
/// The size in bytes of one bf16 element of the KV cache.
const BF16: usize = 2;

/// The assumed lengths of all prompts and completions, in tokens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lengths {
    pub(super) prompt: usize,
    pub(super) completion: usize,
}

/// The estimated duration of one step in seconds, excluding evaluations.
#[derive(Debug)]
pub(super) struct Forecast {
    /// The time to sample the step's completions.
    pub(super) sampling: f64,
    /// The time to train on the step's completions.
    pub(super) training: f64,
    /// The time of both. In asynchronous training on separate GPUs, they overlap.
    pub(super) step: f64,
    /// The training time at the GPU's peak FLOP/s, which is a lower bound.
    pub(super) min_training: f64,
}

impl Forecast {
    /// Estimates the step time of a run whose learner and rollout workers all use GPUs of the given
    /// speed. `sequences` returns how many sequences fit in a device's memory.
    pub(super) fn new(
        config: &RunConfig,
        model: &ModelConfig,
        speed: GpuSpeed,
        lengths: Lengths,
        sequences: impl Fn(DeviceName) -> usize,
    ) -> Self {
        let Lengths { prompt, completion } = lengths;
        let prompts = config.algorithm.prompts_per_step as usize;
        let samples = config.algorithm.completions_per_prompt as usize;

        // A micro-batch holds one prompt and as many of its completions as fit.
        let room = config.micro_batch_tokens() as usize;
        let fitting = room.saturating_sub(prompt) / completion.max(1);
        let parts = samples.div_ceil(fitting.clamp(1, samples));
        let in_pass = samples.div_ceil(parts);
        let ranks = config.learner.ranks.max(1) as usize;
        let passes = (prompts * parts).div_ceil(ranks);
        let iterations = f64::from(config.algorithm.iterations);
        let flops = PassFlops::new(model, lengths, in_pass);
        let mut flops_per_pass = iterations * (flops.forward + flops.backward);
        if config.algorithm.kl_beta > 0.0 {
            // The KL penalty needs the reference model's log-probs.
            flops_per_pass += flops.forward;
        }
        let min_training = passes as f64 * flops_per_pass / speed.flops;
        // Each other rank receives the adapter and returns a gradient, both in f32.
        let parameters = LoraConfig::from(&config.lora).parameter_count(model);
        let exchange = iterations * (8 * parameters * (ranks - 1)) as f64 / RANK_BANDWIDTH;
        let training = min_training / EFFICIENCY + exchange;

        let mut sampling = 0.0;
        let workers = &config.rollout.workers;
        let share = (prompts * samples).div_ceil(workers.len().max(1));
        for worker in workers {
            let slots = worker.slots.unwrap_or(config.rollout.slots) as usize;
            let batch = slots.min(share).min(sequences(worker.device)).max(1);
            let rounds = share.div_ceil(batch) as f64;
            let round = decode_seconds(model, config.model.dtype, speed, lengths, batch);
            sampling = f64::max(sampling, rounds * round);
        }
        let has_own_gpus = !workers.iter().any(|one| config.trains_on(one.device));
        let step = if config.algorithm.max_staleness > 0 && has_own_gpus {
            sampling.max(training)
        } else {
            sampling + training
        };
        Self {
            sampling,
            training,
            step,
            min_training,
        }
    }
}

/// Estimates the seconds to decode a batch of completions. Each decode step reads all weights once,
/// and the KV cache of each sequence, which on average holds half of its completion. Prefill is
/// ignored, because it costs less than training on the same prompts.
fn decode_seconds(
    model: &ModelConfig,
    dtype: Dtype,
    speed: GpuSpeed,
    lengths: Lengths,
    batch: usize,
) -> f64 {
    let parameters = model.parameter_count() as f64;
    let stored = PassMemory::on_gpu(model, dtype, None, &PassShape::default());
    let weights = stored.map_or(0, |memory| memory.weights);
    let cached =
        BF16 * batch * (lengths.prompt + lengths.completion / 2) * model.kv_elements_per_token();
    let reading = (weights + cached) as f64 / speed.bandwidth;
    let computing = 2.0 * parameters * batch as f64 / speed.flops;
    lengths.completion as f64 * reading.max(computing) / EFFICIENCY
}

/// The FLOPs of one micro-batch.
struct PassFlops {
    forward: f64,
    backward: f64,
}

impl PassFlops {
    /// Counts the FLOPs for one prompt with `completions` completions. Each weight costs two FLOPs
    /// per token in the forward pass and two for the input gradient. The weights are frozen, so they
    /// need no gradient, and the adapter is negligible.
    fn new(model: &ModelConfig, lengths: Lengths, completions: usize) -> Self {
        let [prompt, completion] = [lengths.prompt, lengths.completion].map(|tokens| tokens as f64);
        let count = completions as f64;
        let matmuls = 2.0 * model.parameter_count() as f64 * (prompt + count * completion);
        // For each query-key pair that the causal mask allows, attention takes two matmuls in the
        // forward pass and four in the backward pass.
        let pairs = prompt * prompt / 2.0 + count * completion * (prompt + completion / 2.0);
        let attention = 4.0 * pairs * (model.layers * model.heads * model.head_dim) as f64;
        Self {
            forward: matmuls + attention,
            backward: matmuls + 2.0 * attention,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_coordinator::parse_config;

    use super::{super::datasheets::GpuKind, *};

    /// The Tina paper's training config on two GPUs: 8 prompts x 4 completions of 3,584 tokens.
    const PAPER: &str = "
        run = { name = 'paper', steps = 850 }
        data.source = 'arithmetic:add1'
        data.held_out = 10
        model.source = 'hf:deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B'
        reward = [{ kind = 'numeric' }]
        [algorithm]
        prompts_per_step = 8
        completions_per_prompt = 4
        [learner]
        device = 'cuda:0'
        micro_batch_tokens = 4096
        [rollout]
        workers = [{ device = 'cuda:0' }, { device = 'cuda:1' }]
        [sampling]
        max_tokens = 3584
    ";
    const LENGTHS: Lengths = Lengths {
        prompt: 200,
        completion: 3584,
    };

    fn model() -> ModelConfig {
        let json = serde_json::json!({
            "model_type": "qwen2", "vocab_size": 151_936, "hidden_size": 1536, "intermediate_size": 8960,
            "num_hidden_layers": 28, "num_attention_heads": 12, "num_key_value_heads": 2, "hidden_act": "silu",
            "max_position_embeddings": 131_072, "rms_norm_eps": 1e-6, "tie_word_embeddings": false,
        });
        ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }

    #[test]
    fn the_papers_recipe_costs_a_fraction_of_what_it_did() {
        let config = parse_config(PAPER, "paper.toml", Path::new("/"), &[]).unwrap();
        let on = |name: &str| {
            let speed = name.parse::<GpuKind>().unwrap().speed.unwrap();
            Forecast::new(&config, &model(), speed, LENGTHS, |_| usize::MAX)
        };
        let (h100, l40s) = (on("h100"), on("L40S"));
        assert!(h100.sampling + h100.training < 20.0, "{h100:?}");
        assert!(l40s.sampling > 2.0 * h100.sampling);
    }

    #[test]
    fn the_reference_model_costs_one_more_forward_pass() {
        let speed = "L40S".parse::<GpuKind>().unwrap().speed.unwrap();
        let training = |kl_beta: &str| {
            let sets = [format!("algorithm.kl_beta={kl_beta}")];
            let config = parse_config(PAPER, "paper.toml", Path::new("/"), &sets).unwrap();
            Forecast::new(&config, &model(), speed, LENGTHS, |_| usize::MAX).training
        };
        // The forward pass is half of the matmuls, and a third of attention.
        let ratio = training("0.04") / training("0.0");
        assert!((4.0 / 3.0..1.5).contains(&ratio), "{ratio}");
    }

    #[test]
    fn decoding_is_memory_bound_for_small_batches_and_compute_bound_for_large_ones() {
        // The two GPUs differ only in memory bandwidth, by a factor of two.
        let [slow, fast] = [1e12, 2e12].map(|bandwidth| GpuSpeed {
            bandwidth,
            flops: 1e14,
        });
        let lengths = Lengths {
            prompt: 1,
            completion: 1,
        };
        let seconds = |speed, batch| decode_seconds(&model(), Dtype::Bf16, speed, lengths, batch);
        let gain = |batch| seconds(slow, batch) / seconds(fast, batch);
        assert!((gain(1) - 2.0).abs() < 1e-9);
        assert!((gain(1000) - 1.0).abs() < 1e-9);
        // Decoding one token reads 1.78 billion weights of two bytes each.
        assert!((seconds(slow, 1) * EFFICIENCY * 1e3 - 3.55).abs() < 0.01);
    }
}
