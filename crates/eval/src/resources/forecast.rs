//! Derives what a step costs on a GPU with a roofline model, from memory bandwidth and peak FLOP/s.
//! [`tina_results::forecast`] turns these costs into the time of a step.

use tina_config::RunConfig;
use tina_model::{GpuSpeed, LoraConfig, ModelConfig, PassMemory, PassShape};
use tina_results::forecast::{
    self, Cluster, Forecast, LogNormal, SamplingCost, StepWork, TrainingCost,
};

use super::fit::GpuRun;

/// The fraction of peak bandwidth and FLOP/s that a run is assumed to reach. This is a guess that
/// hasn't been checked on a GPU.
const EFFICIENCY: f64 = 0.5;
/// The bytes per second at which processes are assumed to exchange adapters and gradients.
const TRANSFER_BANDWIDTH: f64 = 0.5e9;
/// The size in bytes of one bf16 element of the KV cache.
const BF16: usize = 2;
/// The assumed median length of a completion, as a fraction of the token limit.
const MEDIAN_SHARE: f64 = 0.7;
/// The assumed standard deviation of the logarithm of a completion's length.
const LENGTH_SIGMA: f64 = 0.7;

/// The lengths of prompts and completions that memory and disk use are estimated for, in tokens.
#[derive(Clone, Copy, Debug)]
pub struct AssumedLengths {
    pub prompt: usize,
    pub completion: usize,
}

/// Returns the distribution of completion lengths that times are estimated for.
pub fn assumed_distribution(config: &RunConfig, median: Option<usize>) -> LogNormal {
    let limit = f64::from(config.max_tokens());
    let median = median.map_or((MEDIAN_SHARE * limit).round(), |tokens| tokens as f64);
    LogNormal {
        median,
        sigma: LENGTH_SIGMA,
        limit: limit.max(median),
    }
}

pub(super) fn kv_bytes_per_token(model: &ModelConfig) -> f64 {
    (BF16 * model.kv_elements_per_token()) as f64
}

#[derive(Debug)]
pub struct GpuForecast {
    pub forecast: Forecast,
    /// The training time at the GPU's peak FLOP/s, which is a lower bound.
    pub min_training: f64,
}

impl GpuForecast {
    /// Estimates a step of a run whose learner and rollout workers all use GPUs of the given speed.
    pub fn new(run: &GpuRun, cluster: &Cluster, speed: GpuSpeed) -> Self {
        let config = &run.config;
        let completions_per_prompt = f64::from(config.algorithm.completions_per_prompt);
        let completions = f64::from(config.algorithm.prompts_per_step) * completions_per_prompt;
        let prompt = run.lengths.prompt as f64;
        let lengths = forecast::Lengths::from_distribution(run.distribution, prompt, completions);

        // Only a worker in the learner's own process gets an adapter without a transfer.
        let is_colocated = matches!(config.colocated_workers().first(), Some(Some(_)));
        let needs_transfer = cluster.workers > 1 || !is_colocated;
        let training = training_cost(run, speed, &lengths);
        let work = StepWork {
            completions,
            completions_per_prompt,
            lengths,
            sampling: sampling_cost(run, speed, &lengths),
            training,
            handover_seconds: f64::from(needs_transfer) * transfer_seconds(run),
        };
        Self {
            forecast: Forecast::new(&work, cluster),
            min_training: EFFICIENCY * training.compute_seconds * training.share(cluster.ranks),
        }
    }
}

/// Returns the time to send an adapter or a gradient, which are both in f32.
fn transfer_seconds(run: &GpuRun) -> f64 {
    let parameters = LoraConfig::from(&run.config.lora).parameter_count(&run.model);
    (size_of::<f32>() * parameters) as f64 / TRANSFER_BANDWIDTH
}

/// A decoding pass reads the weights once, and the KV cache of each sequence.
fn sampling_cost(run: &GpuRun, speed: GpuSpeed, lengths: &forecast::Lengths) -> SamplingCost {
    let model = &run.model;
    let parameters = model.parameter_count() as f64;
    let stored = PassMemory::on_gpu(model, run.config.model.dtype, None, &PassShape::default());
    let mut weights = stored.map_or(0, |memory| memory.weights) as f64;
    if !model.tied_embeddings {
        // Only one row of the embedding table is read for each token.
        weights *= 1.0 - (model.vocab_size * model.hidden_size) as f64 / parameters;
    }

    let bandwidth = EFFICIENCY * speed.bandwidth;
    let context = lengths.prompt + lengths.mean_position();
    SamplingCost {
        pass_seconds: weights / bandwidth,
        row_seconds: 2.0 * parameters / (EFFICIENCY * speed.flops),
        token_seconds: context * kv_bytes_per_token(model) / bandwidth,
    }
}

fn training_cost(run: &GpuRun, speed: GpuSpeed, lengths: &forecast::Lengths) -> TrainingCost {
    let algorithm = &run.config.algorithm;
    let samples = f64::from(algorithm.completions_per_prompt);
    let iterations = f64::from(algorithm.iterations);

    // A micro-batch holds one prompt and as many of its completions as fit.
    let room = f64::from(run.config.micro_batch_tokens()) - lengths.prompt;
    let fitting = (room / lengths.mean).floor().max(1.0);
    let parts = (samples / fitting).ceil();
    let micro_batches = f64::from(algorithm.prompts_per_step) * parts;

    let flops = PassFlops::new(&run.model, lengths, samples / parts);
    let mut flops_per_pass = iterations * (flops.forward + flops.backward);
    if algorithm.kl_beta > 0.0 {
        // The KL penalty needs the reference model's log-probs.
        flops_per_pass += flops.forward;
    }
    TrainingCost {
        compute_seconds: micro_batches * flops_per_pass / (EFFICIENCY * speed.flops),
        micro_batches,
        exchange_seconds: 2.0 * iterations * transfer_seconds(run),
        serial_seconds: transfer_seconds(run),
    }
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
    fn new(model: &ModelConfig, lengths: &forecast::Lengths, completions: f64) -> Self {
        let prompt = lengths.prompt;
        let tokens = completions * lengths.mean;
        let matmuls = 2.0 * model.parameter_count() as f64 * (prompt + tokens);
        // For each query-key pair that the causal mask allows, attention takes two matmuls in the
        // forward pass and four in the backward pass.
        let pairs = prompt * prompt / 2.0 + tokens * (prompt + lengths.mean_position());
        let attention = 4.0 * pairs * (model.layers * model.heads * model.head_dim) as f64;
        Self {
            forward: matmuls + attention,
            backward: matmuls + 2.0 * attention,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{datasheets::GpuKind, fit::tests::paper},
        *,
    };

    fn forecast_on(gpu: &str, run: &GpuRun) -> Forecast {
        let kind: GpuKind = gpu.parse().unwrap();
        let estimate = run.forecast(kind.memory as usize, kind.speed.unwrap());
        estimate.unwrap().unwrap().forecast
    }

    #[test]
    fn the_papers_recipe_costs_a_fraction_of_what_it_did() {
        let h100 = forecast_on("h100", &paper(&[]));
        assert!(h100.sampling + h100.training < 20.0, "{h100:?}");
        assert!(forecast_on("L40S", &paper(&[])).sampling > 2.0 * h100.sampling);
    }

    #[test]
    fn the_reference_model_costs_one_more_forward_pass() {
        let training = |key| forecast_on("L40S", &paper(&[key])).training;
        // The forward pass is half of the matmuls, and a third of attention.
        let ratio = training("algorithm.kl_beta=0.04") / training("algorithm.kl_beta=0.0");
        assert!((4.0 / 3.0..1.5).contains(&ratio), "{ratio}");
    }

    #[test]
    fn decoding_is_memory_bound_for_small_batches_and_compute_bound_for_large_ones() {
        // The two GPUs differ only in memory bandwidth, by a factor of two.
        let [slow, fast] = [1e12, 2e12].map(|bandwidth| GpuSpeed {
            bandwidth,
            flops: 1e14,
        });
        let seconds = |speed, prompts: &str| {
            let mut run = paper(&[prompts, "sampling.max_tokens=1", "rollout.slots=1000"]);
            run.lengths.prompt = 0;
            let cluster = Cluster::from_config(&run.config);
            GpuForecast::new(&run, &cluster, speed).forecast.sampling
        };
        let gain = |prompts| seconds(slow, prompts) / seconds(fast, prompts);
        assert!((gain("algorithm.prompts_per_step=1") - 2.0).abs() < 1e-6);
        assert!((gain("algorithm.prompts_per_step=250") - 1.0).abs() < 1e-3);
        // A pass reads the 1.54 billion weights outside the embedding table, of two bytes each.
        let milliseconds = seconds(slow, "algorithm.prompts_per_step=1") * EFFICIENCY * 1e3;
        assert!((milliseconds - 3.09).abs() < 0.01, "{milliseconds}");
    }

    #[test]
    fn a_small_kv_cache_takes_away_the_gain_of_staleness() {
        let stale = "algorithm.max_staleness=4";
        let synchronous = forecast_on("L40S", &paper(&[]));
        let pipelined = forecast_on("L40S", &paper(&[stale]));
        assert!(!pipelined.is_limited_by_kv_cache && pipelined.step < 0.53 * synchronous.step);
        let cramped = forecast_on("L40S", &paper(&[stale, "rollout.kv_memory_mb=1000"]));
        assert!(cramped.is_limited_by_kv_cache && cramped.step > 0.85 * synchronous.step);
    }
}
