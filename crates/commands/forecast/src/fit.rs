//! Estimates whether a run fits in GPU memory.

use serde::Serialize;
use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_model::{
    BlockFormat, Dtype, GpuSpeed, LoraConfig, ModelConfig, ModelError, ModelSource, PassMemory,
    PassShape, gpu_micro_batch_tokens,
    gpu_plan::{GpuPlan, PeakMemory},
    open_text,
};
use tina_prepare::widest_that_fits;
use tina_results::forecast::{Cluster, LogNormal};

use super::forecast::{AssumedLengths, GpuForecast, kv_bytes_per_token};

/// A run's config together with the architectures of its models.
#[derive(Clone)]
pub struct GpuRun {
    pub config: RunConfig,
    pub model: ModelConfig,
    /// The teacher model for distillation, if the learner loads one.
    pub(crate) teacher: Option<ModelConfig>,
    /// The longest prompt and completion of training, which memory is planned for.
    pub lengths: AssumedLengths,
    /// The prompt length that the time is estimated for.
    pub mean_prompt: usize,
    /// The completion lengths that the time is estimated for.
    pub distribution: LogNormal,
}

/// How the learner and the rollout workers on one GPU fit in its memory.
#[derive(Serialize)]
pub struct DeviceFit {
    pub device: String,
    pub fits: bool,
    /// The smallest memory in which they fit.
    pub min_bytes: usize,
    /// The following are `None` if they don't fit, or if the GPU lacks the role that they describe.
    pub peak_bytes: Option<usize>,
    /// The weights, the adapters and the sampling buffers.
    pub fixed_bytes: Option<usize>,
    pub training_bytes: Option<usize>,
    pub kv_cache_bytes: Option<usize>,
    /// The number of completions of the full length that the KV caches have room for.
    pub kv_cache_completions: Option<usize>,
    /// The fraction of layers with activation checkpointing, in the largest micro-batch.
    pub checkpointed_share: Option<f64>,
}

/// Returns the GPUs on which a run uses Tina's own kernels, without duplicates.
pub fn gpus(config: &RunConfig) -> Vec<DeviceName> {
    let mut devices = config.learner_devices();
    let workers = config.rollout.workers.iter();
    devices.extend(workers.map(|worker| worker.device));
    devices.retain(|device| device.native_gpu().is_some());
    devices.sort_unstable();
    devices.dedup();
    devices
}

fn read_architecture(source: &str) -> Result<ModelConfig, ModelError> {
    let source: ModelSource = source.parse()?;
    Ok(open_text(&source)?.config)
}

impl GpuRun {
    /// Reads the configs of the run's models, without loading their weights.
    pub fn open(
        config: RunConfig,
        lengths: AssumedLengths,
        distribution: LogNormal,
    ) -> Result<Self, ModelError> {
        config.model.dtype.for_gpu()?;
        let model = read_architecture(&config.model.source)?;
        let teacher = config.teacher_on(config.learner.device);
        let teacher = teacher.map(read_architecture).transpose()?;
        Ok(Self {
            config,
            model,
            teacher,
            lengths,
            mean_prompt: lengths.prompt,
            distribution,
        })
    }

    /// Moves the roles that are on the CPU to the first GPU.
    #[must_use]
    pub fn on_gpus(&self) -> Self {
        let on_gpu = |device: DeviceName| DeviceName::Cuda(device.native_gpu().unwrap_or(0));
        let mut run = self.clone();
        run.config.learner.device = on_gpu(run.config.learner.device);
        for worker in &mut run.config.rollout.workers {
            worker.device = on_gpu(worker.device);
        }
        run
    }

    /// Resolves `model.dtype = "auto"` as a run does on GPUs with `total` bytes. If no dtype fits, the
    /// smallest quantization is used.
    pub fn with_resolved_dtype(&self, total: usize) -> Self {
        let mut run = self.clone();
        if run.config.model.dtype == Dtype::Auto {
            let devices = gpus(&self.config);
            let gpus: Vec<_> = devices.iter().map(|device| (*device, total)).collect();
            let longest = self.lengths.prompt + self.lengths.completion;
            let widest = widest_that_fits(&self.config, &self.model, longest, &gpus);
            run.config.model.dtype = widest.unwrap_or(Dtype::Blocks(BlockFormat::Q4_0));
        }
        run
    }

    /// Sets an unset `learner.micro_batch_tokens` as the learner does on a GPU of `total` bytes.
    fn with_resolved_micro_batch(&self, total: usize) -> Result<Self, ModelError> {
        let dtype = self.config.model.dtype;
        let lora = LoraConfig::from(&self.config.lora);
        let weights = PassMemory::on_gpu(&self.model, dtype, None, &PassShape::default())?.weights;
        let fewest = tina_config::MICRO_BATCH_TOKENS as usize;
        let tokens = gpu_micro_batch_tokens(total.saturating_sub(weights), fewest, |rows| {
            let shape = PassShape::at_most(rows, self.longest().min(rows));
            PassMemory::on_gpu(&self.model, dtype, Some(&lora), &shape).ok()
        });

        let mut run = self.clone();
        run.config
            .learner
            .micro_batch_tokens
            .get_or_insert(tokens as u32);
        Ok(run)
    }

    /// Returns the tokens of the longest sequence that is trained on.
    pub(crate) fn longest(&self) -> usize {
        if self.config.has_environment() {
            return self.config.environment.max_tokens as usize;
        }
        self.lengths.prompt + self.lengths.completion
    }

    /// Returns the tokens of the longest sequence that is sampled, which may be that of an evaluation.
    pub(crate) fn longest_sample(&self) -> usize {
        let config = &self.config;
        let evaluates = config.eval_examples() > 0 || !config.eval.suites.is_empty();
        if config.has_environment() || !evaluates {
            return self.longest();
        }
        self.longest()
            .max(self.lengths.prompt + config.eval_max_tokens() as usize)
    }

    /// Returns the memory plan of the learner and workers on a device.
    pub(crate) fn plan(&self, device: DeviceName) -> Result<GpuPlan, ModelError> {
        let mut plan = GpuPlan::new(
            &self.config.gpu_workload(device),
            &self.model,
            self.longest(),
        )?
        .with_evaluation(&self.model, self.longest_sample());
        if let Some(megabytes) = self.config.learner.memory_mb {
            plan = plan.with_learner_limit(megabytes as usize * 1_000_000);
        }
        match &self.teacher {
            Some(teacher) if self.config.teacher_on(device).is_some() => {
                plan.with_model(teacher, self.config.model.dtype)
            }
            _ => Ok(plan),
        }
    }

    /// Estimates a step on GPUs with `total` bytes each. Returns `None` if the run doesn't fit.
    pub fn forecast(
        &self,
        total: usize,
        speed: GpuSpeed,
    ) -> Result<Option<GpuForecast>, ModelError> {
        let Some(cluster) = self.cluster(total)? else {
            return Ok(None);
        };
        let run = self.with_resolved_micro_batch(total)?;
        GpuForecast::new(&run, &cluster, total, speed).map(Some)
    }

    /// Describes the run's processes on GPUs with `total` bytes each. Returns `None` if they don't fit.
    pub(crate) fn cluster(&self, total: usize) -> Result<Option<Cluster>, ModelError> {
        let mut cluster = Cluster::from_config(&self.config);
        for device in gpus(&self.config) {
            let plan = self.plan(device)?;
            if plan.min_gpu_bytes() > total {
                return Ok(None);
            }
            if plan.workers > 0 {
                let bytes = self.kv_bytes(&plan, total) as f64;
                let tokens = bytes / kv_bytes_per_token(&self.model);
                cluster.kv_tokens = cluster.kv_tokens.min(tokens);
            }
        }
        Ok(Some(cluster))
    }

    /// Estimates the peak memory of `device`, if every completion has the assumed length. Returns
    /// `None` if the run doesn't fit in `total` bytes.
    pub fn peak_memory(
        &self,
        device: DeviceName,
        total: usize,
    ) -> Result<Option<PeakMemory>, ModelError> {
        let plan = self.plan(device)?;
        if plan.min_gpu_bytes() > total {
            return Ok(None);
        }
        let cluster = Cluster::from_config(&self.config);
        let share = self
            .config
            .completions_in_flight()
            .div_ceil(cluster.workers.max(1).into());
        let sequences = share.min(cluster.slots.into()) as usize;
        let kv_cache = self.kv_bytes(&plan, total).min(sequences * plan.sequence);

        let plan = self.with_resolved_micro_batch(total)?.plan(device)?;
        Ok(Some(plan.peak(total, plan.workers * kv_cache)))
    }

    /// Returns the limit of a worker's KV cache on a GPU of `total` bytes.
    fn kv_bytes(&self, plan: &GpuPlan, total: usize) -> usize {
        let planned = plan.kv_bytes(total);
        match self.config.rollout.kv_memory_mb {
            // A sequence that runs alone may exceed the limit.
            Some(mebibytes) => planned.min(plan.sequence.max((mebibytes as usize) << 20)),
            None => planned,
        }
    }

    /// Whether the run fits if each of its GPUs has `total` bytes.
    pub fn fits(&self, total: usize) -> Result<bool, ModelError> {
        for device in gpus(&self.config) {
            if self.plan(device)?.min_gpu_bytes() > total {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Estimates the memory use of `device`, if it has `total` bytes.
    pub fn fit(&self, device: DeviceName, total: usize) -> Result<DeviceFit, ModelError> {
        let plan = self.plan(device)?;
        let peak = self.peak_memory(device, total)?;
        let fits = peak.is_some();
        let samples = fits && plan.workers > 0;
        let cached = plan.workers * (self.kv_bytes(&plan, total) / plan.sequence.max(1));
        let kept = if fits { plan.layers_kept(total) } else { None };
        Ok(DeviceFit {
            device: device.to_string(),
            fits,
            min_bytes: plan.min_gpu_bytes(),
            peak_bytes: peak.map(|peak| peak.total),
            fixed_bytes: peak.map(|peak| peak.fixed),
            training_bytes: kept.and(peak).map(|peak| peak.training),
            kv_cache_bytes: if samples {
                peak.map(|peak| peak.kv_cache)
            } else {
                None
            },
            kv_cache_completions: samples.then_some(cached),
            checkpointed_share: kept.map(|kept| 1.0 - kept),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use tina_run::open::parse_config;

    use super::{super::forecast::assumed_distribution, *};

    const CONFIG: &str = "
        run = { name = 'run', steps = 1 }
        data.source = 'arithmetic:add1'
        model.source = 'model'
        reward = [{ kind = 'numeric' }]
        learner.device = 'cuda:0'
        rollout.workers = [{ device = 'cuda:0' }]
    ";

    /// Returns a run whose model has the architecture of Qwen2.5-1.5B.
    pub(crate) fn run(sets: &[String]) -> GpuRun {
        let json = serde_json::json!({
            "model_type": "qwen2", "vocab_size": 151_936, "hidden_size": 1536, "intermediate_size": 8960,
            "num_hidden_layers": 28, "num_attention_heads": 12, "num_key_value_heads": 2, "hidden_act": "silu",
            "max_position_embeddings": 131_072, "rms_norm_eps": 1e-6, "tie_word_embeddings": true,
        });
        let config = parse_config(CONFIG, "run.toml", Path::new("/"), sets).unwrap();
        let lengths = AssumedLengths {
            prompt: 200,
            completion: config.max_tokens() as usize,
        };
        GpuRun {
            distribution: assumed_distribution(&config, None),
            config,
            model: ModelConfig::from_hf_json(&json.to_string()).unwrap(),
            teacher: None,
            lengths,
            mean_prompt: lengths.prompt,
        }
    }

    /// Returns the paper's recipe on one GPU: 32 completions of up to 3,584 tokens from
    /// DeepSeek-R1-Distill-Qwen-1.5B.
    pub(crate) fn paper(sets: &[&str]) -> GpuRun {
        let recipe = [
            "model.dtype=bf16",
            "lora.rank=32",
            "algorithm.prompts_per_step=8",
            "algorithm.completions_per_prompt=4",
            "algorithm.kl_beta=0.04",
            "learner.micro_batch_tokens=8192",
            "sampling.max_tokens=3584",
        ];
        let sets: Vec<String> = recipe.iter().chain(sets).map(ToString::to_string).collect();
        let mut run = run(&sets);
        run.model.tied_embeddings = false;
        run
    }

    #[test]
    fn the_peak_counts_the_kv_cache_beside_training_only_in_a_pipeline() {
        let peak = |run: GpuRun| {
            run.peak_memory(DeviceName::Cuda(0), 80_000_000_000)
                .unwrap()
                .unwrap()
        };
        let synchronous = peak(paper(&[]));
        assert_eq!(synchronous.kv_cache, 32 * 3784 * 28_672);
        assert_eq!(synchronous.total, synchronous.fixed + synchronous.training);

        let pipelined = peak(paper(&["algorithm.max_staleness=1", "eval.examples=0"]));
        assert_eq!(pipelined.kv_cache, 2 * synchronous.kv_cache);
        assert_eq!(
            pipelined.total,
            pipelined.fixed + pipelined.training + pipelined.kv_cache
        );

        // On a GPU this large, the learner's default micro-batch is at least the paper's.
        let mut default = paper(&[]);
        default.config.learner.micro_batch_tokens = None;
        assert!(peak(default).training >= synchronous.training);
    }

    #[test]
    fn a_long_evaluation_needs_a_kv_cache_but_no_activations() {
        let min_bytes = |sets: &[&str]| {
            let fit = paper(sets).fit(DeviceName::Cuda(0), 0).unwrap();
            fit.min_bytes
        };
        let short = min_bytes(&[]);
        // The evaluation's KV cache is now larger than a training pass, and each token adds to it.
        let [long, longer] =
            ["eval.max_tokens=200000", "eval.max_tokens=261000"].map(|set| min_bytes(&[set]));
        assert!(long > short);
        assert_eq!(longer - long, 64_000 * 28_672);
        assert_eq!(
            min_bytes(&["eval.max_tokens=200000", "eval.examples=0"]),
            short
        );
    }

    #[test]
    fn the_configs_own_memory_limits_are_followed() {
        let fit = |sets: &[&str]| {
            paper(sets)
                .fit(DeviceName::Cuda(0), 80_000_000_000)
                .unwrap()
        };
        assert_eq!(fit(&[]).checkpointed_share, Some(0.0));
        let limited = fit(&["learner.memory_mb=9000"]);
        assert!(limited.checkpointed_share > Some(0.5));
        assert!(limited.training_bytes < Some(6_000_000_000));

        let cramped = fit(&["rollout.kv_memory_mb=1"]);
        assert_eq!(cramped.kv_cache_completions, Some(1));
        assert_eq!(cramped.kv_cache_bytes, Some(3784 * 28_672));
    }
}
