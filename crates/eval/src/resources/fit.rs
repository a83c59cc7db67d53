//! Estimates whether a run fits in GPU memory, and suggests config changes if it doesn't.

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

/// Common GPU memory sizes, in GB.
const SIZES: [f64; 9] = [6.0, 8.0, 12.0, 16.0, 24.0, 32.0, 48.0, 80.0, 141.0];
/// The shortest completion length, in tokens, that is suggested to make a run fit in memory.
const MIN_COMPLETION_TOKENS: usize = 128;
/// The LoRA rank that is suggested if the adapter and its gradients take too much memory.
const SMALL_RANK: u32 = 8;

/// A run's config together with the architectures of its models.
#[derive(Clone)]
pub struct GpuRun {
    pub config: RunConfig,
    pub model: ModelConfig,
    /// The teacher model for distillation, if the learner loads one.
    pub(super) teacher: Option<ModelConfig>,
    pub lengths: AssumedLengths,
    /// The completion lengths that the time is estimated for.
    pub distribution: LogNormal,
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
        let model = read_architecture(&config.model.source)?;
        let teacher = config.teacher_on(config.learner.device);
        let teacher = teacher.map(read_architecture).transpose()?;
        Ok(Self {
            config,
            model,
            teacher,
            lengths,
            distribution,
        })
    }

    /// Resolves `model.dtype = "auto"` for GPUs with `total` bytes. If no dtype fits, the smallest
    /// quantization is used.
    pub fn with_resolved_dtype(&self, total: usize) -> Self {
        let mut run = self.clone();
        if run.config.model.dtype == Dtype::Auto {
            let devices = gpus(&self.config);
            let gpus: Vec<_> = devices.iter().map(|device| (*device, total)).collect();
            let widest = widest_that_fits(&self.config, &self.model, self.longest(), &gpus);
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

    /// Returns the maximum sequence length: the prompt plus the completion.
    pub(super) fn longest(&self) -> usize {
        self.lengths.prompt + self.lengths.completion
    }

    /// Returns the memory plan of the learner and workers on a device.
    pub(super) fn plan(&self, device: DeviceName) -> Result<GpuPlan, ModelError> {
        let plan = GpuPlan::new(
            &self.config.gpu_workload(device),
            &self.model,
            self.longest(),
        )?;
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
        let run = self.with_resolved_micro_batch(total)?;
        GpuForecast::new(&run, &cluster, total, speed).map(Some)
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
            Some(mebibytes) => planned.min((mebibytes as usize) << 20),
            None => planned,
        }
    }

    /// Describes how the learner and rollout workers on `device` fit in `total` bytes of GPU
    /// memory, or which config changes would make them fit.
    pub fn describe_fit(&self, device: DeviceName, total: f64) -> Result<String, ModelError> {
        let bytes = total as usize;
        let run = self.with_resolved_dtype(bytes);
        let plan = run.plan(device)?;
        if plan.min_gpu_bytes() <= bytes {
            return Ok(format!("fits: {}", run.fits(&plan, bytes)));
        }
        let help = match run.remedy(device, bytes)? {
            Some(keys) => format!("fits with {keys}"),
            None => "use a smaller model".to_owned(),
        };
        let (least_gb, total_gb) = (plan.min_gpu_bytes() as f64 / 1e9, total / 1e9);
        Ok(format!(
            "doesn't fit: it needs at least {least_gb:.1} GB and has {total_gb:.1}; {help}"
        ))
    }

    /// Finds config changes that make the learner and rollout workers on `device` fit in `total`
    /// bytes. Shortening completions is the last resort.
    fn remedy(&self, device: DeviceName, total: usize) -> Result<Option<String>, ModelError> {
        // The savings are cumulative: each is applied on top of the previous ones.
        let savings: [fn(&mut Self); 5] = [
            |_| {},
            |run| {
                let tokens = run.config.micro_batch_tokens().min(run.longest() as u32);
                run.config.learner.micro_batch_tokens = Some(tokens);
            },
            |run| run.config.rollout.share_model = true,
            |run| run.config.algorithm.max_staleness = 0,
            |run| run.config.lora.rank = run.config.lora.rank.min(SMALL_RANK),
        ];

        let mut tokens = self.lengths.completion;
        loop {
            for dtype in [self.config.model.dtype, Dtype::Blocks(BlockFormat::Q4_0)] {
                let mut run = self.clone();
                run.config.model.dtype = dtype;
                run.lengths.completion = tokens;
                for save in savings {
                    save(&mut run);
                    if run.plan(device)?.min_gpu_bytes() <= total {
                        return Ok(Some(self.changes_to(&run)));
                    }
                }
            }
            tokens /= 2;
            if tokens < MIN_COMPLETION_TOKENS {
                return Ok(None);
            }
        }
    }

    /// Returns the `--set` arguments that change this run's config into the config of `other`.
    fn changes_to(&self, other: &Self) -> String {
        let keys = |run: &Self| {
            let config = &run.config;
            [
                format!("model.dtype={}", config.model.dtype.as_str()),
                format!("learner.micro_batch_tokens={}", config.micro_batch_tokens()),
                format!("rollout.share_model={}", config.rollout.share_model),
                format!("algorithm.max_staleness={}", config.algorithm.max_staleness),
                format!("lora.rank={}", config.lora.rank),
                format!("sampling.max_tokens={}", run.lengths.completion),
            ]
        };
        let own = keys(self);
        let changed = keys(other).into_iter().filter(|key| !own.contains(key));
        let arguments: Vec<String> = changed.map(|key| format!("--set {key}")).collect();
        arguments.join(" ")
    }

    /// Describes how the learner and rollout workers on `device` fit in each common GPU memory
    /// size, one line per size. The list ends at the first size where memory neither limits the
    /// decode batch nor requires activation checkpointing.
    pub fn table(&self, device: DeviceName) -> Result<String, ModelError> {
        let least = self.with_resolved_dtype(0).plan(device)?.min_gpu_bytes() as f64;
        let mut lines = format!("{device} needs at least {:.1} GB:", least / 1e9);
        for gb in SIZES.into_iter().filter(|gb| gb * 1e9 >= least) {
            let bytes = (gb * 1e9) as usize;
            let run = self.with_resolved_dtype(bytes);
            let plan = run.plan(device)?;
            lines += &format!("\n  {gb:>3} GB  {}", run.fits(&plan, bytes));
            if plan.sequences(bytes) >= plan.slots
                && plan.layers_kept(bytes).is_none_or(|n| n >= 1.0)
            {
                break;
            }
        }
        Ok(lines)
    }

    fn fits(&self, plan: &GpuPlan, total: usize) -> String {
        let dtype = self.config.model.dtype.as_str();
        let mut parts = vec![format!("weights in {dtype}")];
        if plan.workers > 0 {
            parts.push(format!(
                "KV cache for {} of {} full-length completions at a time",
                plan.sequences_in_cache(self.kv_bytes(plan, total)),
                plan.slots
            ));
        }
        if let Some(share) = plan.layers_kept(total) {
            parts.push(match (100.0 * share).round() {
                100.0 => "no activation checkpointing".to_owned(),
                kept => format!("activation checkpointing in {} % of layers", 100.0 - kept),
            });
        }
        parts.join(", ")
    }
}

#[cfg(test)]
pub(super) mod tests {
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
    pub(in super::super) fn run(sets: &[String]) -> GpuRun {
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
        }
    }

    /// Returns the paper's recipe on one GPU: 32 completions of up to 3,584 tokens from
    /// DeepSeek-R1-Distill-Qwen-1.5B.
    pub(in super::super) fn paper(sets: &[&str]) -> GpuRun {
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

        let pipelined = peak(paper(&["algorithm.max_staleness=1", "eval.problems=0"]));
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
    fn a_run_fits_with_the_suggested_keys() {
        for (staleness, tokens, gb) in [(2, 2048, 8.0), (0, 16_384, 8.0), (1, 32_768, 12.0)] {
            let mut sets = vec![
                "model.dtype=bf16".to_owned(),
                format!("algorithm.max_staleness={staleness}"),
                format!("rollout.share_model={}", staleness == 0),
                format!("sampling.max_tokens={tokens}"),
            ];
            let describe = |sets: &[String]| {
                run(sets)
                    .describe_fit(DeviceName::Cuda(0), gb * 1e9)
                    .unwrap()
            };
            let refused = describe(&sets);
            assert!(refused.starts_with("doesn't fit"), "{refused}");
            let (_, keys) = refused.split_once("fits with").unwrap();
            let keys = keys.split("--set").skip(1);
            sets.extend(keys.map(|key| key.trim().to_owned()));
            assert!(describe(&sets).starts_with("fits"), "{refused}");
        }
        let tiny = run(&[]).describe_fit(DeviceName::Cuda(0), 1.5e9).unwrap();
        assert!(tiny.ends_with("use a smaller model"), "{tiny}");
    }
}
