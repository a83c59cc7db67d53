//! Derives what a step costs on a GPU and on its host.
//! [`tina_results::forecast`] turns these costs into the time of a step.

use tina_config::RunConfig;
use tina_model::{GpuSpeed, LoraConfig, ModelConfig, ModelError};
use tina_results::forecast::{
    self, Cluster, DECODING_BANDWIDTH_SHARE, DECODING_OVERHEAD_SECONDS, EFFICIENCY, Forecast,
    LogNormal, SamplingCost, StepWork, TrainingCost,
};

use super::{
    fit::GpuRun,
    host::{self, HostWork},
    roofline::{MicroBatch, Roofline},
};

/// The bytes per second of a copy between the host and a GPU.
pub const PCIE_BANDWIDTH: f64 = 12e9;
/// A decoding pass of this many rows is compute-bound on any GPU.
const MANY_ROWS: f64 = 1e6;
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
        limit,
    }
}

pub(crate) fn kv_bytes_per_token(model: &ModelConfig) -> f64 {
    (BF16 * model.kv_elements_per_token()) as f64
}

#[derive(Debug)]
pub struct GpuForecast {
    pub forecast: Forecast,
    /// The seconds of host work for an update, until all workers have the adapter.
    pub host: f64,
}

impl GpuForecast {
    /// Estimates a step of a run whose learner and rollout workers all use GPUs with `total` bytes of
    /// memory and this `peak` speed.
    pub fn new(
        run: &GpuRun,
        cluster: &Cluster,
        total: usize,
        peak: GpuSpeed,
    ) -> Result<Self, ModelError> {
        let config = &run.config;
        let completions_per_prompt = f64::from(config.algorithm.completions_per_prompt);
        let completions = f64::from(config.algorithm.prompts_per_step) * completions_per_prompt;
        let prompt = run.mean_prompt as f64;
        let lengths = forecast::Lengths::from_distribution(run.distribution, prompt, completions);

        let lora = LoraConfig::from(&config.lora);
        let policy = policy_on_gpu(run, &lora, peak);
        let host = HostWork::new(run, cluster, total, completions * lengths.mean);

        let sampling = sampling_cost(&policy, &lengths, peak);
        let mut training = training_cost(run, &policy, &lengths, total)?;
        training.host_seconds = host.update;

        let work = StepWork {
            completions,
            completions_per_prompt,
            lengths,
            sampling,
            training,
            handover_seconds: host.adapter_sync,
        };
        Ok(Self {
            forecast: Forecast::new(&work, cluster),
            host: host.update + host.adapter_sync,
        })
    }
}

/// Completions that are sampled without a training step, as in an evaluation.
pub struct SamplingJob {
    pub(crate) prompts: u64,
    pub(crate) samples: u32,
    pub(crate) mean_prompt: f64,
    pub(crate) distribution: LogNormal,
}

impl SamplingJob {
    pub(crate) fn completions(&self) -> u64 {
        self.prompts * u64::from(self.samples)
    }

    pub(crate) fn lengths(&self) -> forecast::Lengths {
        let completions = self.completions() as f64;
        forecast::Lengths::from_distribution(self.distribution, self.mean_prompt, completions)
    }

    /// The job is a synchronous step without training. A pipeline doesn't hide it, because the learner
    /// waits for an evaluation.
    pub(crate) fn seconds(&self, run: &GpuRun, cluster: &Cluster, peak: GpuSpeed) -> f64 {
        let lengths = self.lengths();
        let lora = LoraConfig::from(&run.config.lora);
        let work = StepWork {
            completions: self.completions() as f64,
            completions_per_prompt: self.samples.into(),
            lengths,
            sampling: sampling_cost(&policy_on_gpu(run, &lora, peak), &lengths, peak),
            training: TrainingCost::default(),
            handover_seconds: 0.0,
        };
        let synchronous = Cluster {
            staleness: 0,
            ..*cluster
        };
        Forecast::new(&work, &synchronous).step
    }
}

fn policy_on_gpu<'a>(run: &'a GpuRun, lora: &'a LoraConfig, peak: GpuSpeed) -> Roofline<'a> {
    Roofline {
        model: &run.model,
        dtype: run.config.model.dtype,
        lora: Some(lora),
        has_dropout: run.config.lora.dropout > 0.0,
        speed: GpuSpeed {
            bandwidth: EFFICIENCY * peak.bandwidth,
            flops: EFFICIENCY * peak.flops,
        },
    }
}

fn sampling_cost(
    policy: &Roofline<'_>,
    lengths: &forecast::Lengths,
    peak: GpuSpeed,
) -> SamplingCost {
    let decoder = Roofline {
        speed: GpuSpeed {
            bandwidth: DECODING_BANDWIDTH_SHARE * peak.bandwidth,
            ..policy.speed
        },
        ..*policy
    };
    let mut cost = decoding_cost(&decoder, lengths.prompt + lengths.mean_position());
    cost.overhead_seconds += host::PASS_SECONDS;
    cost.token_seconds += host::TOKEN_SECONDS;
    cost
}

/// Splits the time of a pass into reading the weights, each row's own traffic, and the arithmetic that
/// neither of them hides.
fn decoding_cost(policy: &Roofline<'_>, context: f64) -> SamplingCost {
    let pass_seconds = policy.decoding(0.0, context);
    let token_seconds = policy.decoding(1.0, context) - pass_seconds;
    SamplingCost {
        overhead_seconds: DECODING_OVERHEAD_SECONDS,
        pass_seconds,
        row_seconds: policy.decoding(MANY_ROWS, context) / MANY_ROWS - token_seconds,
        token_seconds,
    }
}

/// Returns the mean micro-batch. It holds as many whole groups as fit, or else a prompt with as many of
/// its completions as fit.
fn mean_micro_batch(config: &RunConfig, lengths: &forecast::Lengths) -> MicroBatch {
    let budget = f64::from(config.micro_batch_tokens());
    let group_size = f64::from(config.algorithm.completions_per_prompt);
    let fitting = ((budget - lengths.prompt) / lengths.mean).floor().max(1.0);
    let slices = (group_size / fitting).ceil();
    let mut batch = MicroBatch::new(
        lengths.prompt,
        group_size / slices * lengths.mean,
        lengths.mean_position(),
    );

    let groups = (budget / batch.rows)
        .floor()
        .clamp(1.0, config.algorithm.prompts_per_step.into());
    batch.rows *= groups;
    batch.targets *= groups;
    batch
}

fn training_cost(
    run: &GpuRun,
    policy: &Roofline<'_>,
    lengths: &forecast::Lengths,
    total: usize,
) -> Result<TrainingCost, ModelError> {
    let config = &run.config;
    let algorithm = &config.algorithm;
    let iterations = f64::from(algorithm.iterations);
    let batch = mean_micro_batch(config, lengths);
    let completions =
        f64::from(algorithm.prompts_per_step) * f64::from(algorithm.completions_per_prompt);
    let micro_batches = (completions * lengths.mean / batch.targets).round();

    // The plan is for the largest micro-batch. A smaller one keeps the activations of more layers.
    let kept = run
        .plan(config.learner.device)?
        .layers_kept(total)
        .unwrap_or(1.0);
    let largest = run.longest().max(config.micro_batch_tokens() as usize) as f64;
    let checkpointed = if kept < 1.0 {
        (1.0 - kept * largest / batch.rows).max(0.0)
    } else {
        0.0
    };

    let mut seconds = iterations * (policy.forward(batch) + policy.backward(batch, checkpointed));
    let reference = Roofline {
        lora: None,
        ..*policy
    };
    if algorithm.kl_beta > 0.0 {
        seconds += reference.forward(batch);
    }
    if config.teacher.top_k.is_some() {
        seconds += iterations * policy.top_k_loss(batch);
        if !config.is_pure_distillation() {
            seconds += iterations * policy.top_k_target_grads(batch);
        }
    }

    // Each gradient is downloaded in f32, and each adapter is uploaded in bf16.
    let parameters = LoraConfig::from(&config.lora).parameter_count(&run.model);
    let mut serial_seconds =
        iterations * ((size_of::<f32>() + BF16) * parameters) as f64 / PCIE_BANDWIDTH;
    if run.teacher.is_some() {
        // Only rank 0 has a teacher with its own weights.
        serial_seconds += micro_batches * teacher_seconds(run, policy, batch);
    } else if config.has_teacher() && config.teacher.url.is_none() {
        seconds += teacher_seconds(run, policy, batch);
    }
    Ok(TrainingCost {
        compute_seconds: seconds * completions * lengths.mean / batch.targets,
        micro_batches,
        exchange_seconds: 0.0,
        serial_seconds,
        host_seconds: 0.0,
    })
}

/// Returns the time of a local teacher's pass. Its adapter is assumed to have the size of the policy's.
fn teacher_seconds(run: &GpuRun, policy: &Roofline<'_>, batch: MicroBatch) -> f64 {
    let section = &run.config.teacher;
    let teacher = Roofline {
        model: run.teacher.as_ref().unwrap_or(&run.model),
        lora: section.adapter.as_ref().and(policy.lora),
        ..*policy
    };
    match section.top_k {
        Some(_) => teacher.forward(batch) + teacher.top_k_selection(batch),
        None => teacher.forward(batch),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{GpuKind, fit::tests::paper},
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
    fn a_pass_of_a_few_short_sequences_takes_the_published_time() {
        let run = paper(&["sampling.max_tokens=256", "algorithm.prompts_per_step=4"]);
        // These are vLLM's milliseconds for eight requests. Tina's LoRA and its host add a little.
        for (gpu, published) in [("L40S", 5.6), ("h100", 2.3)] {
            let forecast = forecast_on(gpu, &run);
            let ratio = 1e3 * forecast.sampling / forecast.passes / published;
            assert!((1.0..1.3).contains(&ratio), "{gpu}: {ratio}");
        }
    }

    #[test]
    fn the_host_is_charged_only_for_the_work_that_a_step_waits_for() {
        let host = |gigabytes: usize, keys: &[&str]| {
            let kind: GpuKind = "h100".parse().unwrap();
            let estimate = paper(keys).forecast(gigabytes * 1_000_000_000, kind.speed.unwrap());
            estimate.unwrap().unwrap().host
        };
        let on_gpu = host(80, &[]);
        let on_host = host(80, &["learner.optimizer=muon"]);
        assert!(
            (0.3..0.5).contains(&(on_host - on_gpu)),
            "{on_gpu} {on_host}"
        );
        assert_eq!(host(16, &[]), on_host);

        let with_upload = host(80, &["algorithm.max_staleness=1"]);
        assert!(
            (0.4..0.6).contains(&(with_upload - on_gpu)),
            "{with_upload}"
        );
    }

    #[test]
    fn the_reference_model_costs_one_more_forward_pass() {
        let training = |key| forecast_on("L40S", &paper(&[key])).training;
        // The forward pass is half of the matmuls, and a third of attention.
        let ratio = training("algorithm.kl_beta=0.04") / training("algorithm.kl_beta=0.0");
        assert!((4.0 / 3.0..1.5).contains(&ratio), "{ratio}");
    }

    #[test]
    fn a_local_teacher_costs_a_forward_pass_and_top_k_a_little_more() {
        let training = |keys: &[&str]| {
            let keys = [&["algorithm.kl_beta=0.0"], keys].concat();
            forecast_on("L40S", &paper(&keys)).training
        };
        let hint = "teacher.system_prompt=Think.";
        let (alone, with_teacher) = (training(&[]), training(&[hint]));
        let with_reference = training(&["algorithm.kl_beta=0.04"]);
        assert!((with_teacher / with_reference - 1.0).abs() < 1e-6);
        assert_eq!(training(&["teacher.url=http://127.0.0.1:8000/v1"]), alone);

        // The LM head has a seventh of the weights, and gets a fifth matmul.
        let ratio = training(&[hint, "teacher.top_k=32"]) / with_teacher;
        assert!((1.03..1.15).contains(&ratio), "{ratio}");
    }

    #[test]
    fn decoding_is_memory_bound_for_small_batches_and_compute_bound_for_large_ones() {
        // The two GPUs differ only in memory bandwidth, by a factor of two.
        let [slow, fast] = [1e12, 2e12].map(|bandwidth| GpuSpeed {
            bandwidth,
            flops: 1e14,
        });
        let run = paper(&[]);
        let seconds = |speed, rows: f64| {
            let model = Roofline {
                model: &run.model,
                dtype: run.config.model.dtype,
                lora: None,
                has_dropout: false,
                speed,
            };
            let cost = decoding_cost(&model, 0.0);
            let seconds =
                cost.pass_seconds.max(rows * cost.row_seconds) + rows * cost.token_seconds;
            assert!((seconds / model.decoding(rows, 0.0) - 1.0).abs() < 1e-6);
            seconds
        };
        assert!((seconds(slow, 4.0) / seconds(fast, 4.0) - 2.0).abs() < 1e-6);
        // What doesn't scale with the bandwidth is the two FLOPs for each weight and row.
        let arithmetic = 2.0 * seconds(fast, 1000.0) - seconds(slow, 1000.0);
        assert!((arithmetic / (2.0 * 1.5436e9 * 1000.0 / 1e14) - 1.0).abs() < 1e-3);
        // A pass reads the 1.54 billion weights outside the embedding table, of two bytes each.
        let milliseconds = seconds(slow, 0.0) * 1e3;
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
