//! Collects what `tina check --gpu` says about a run, in the shape that `--json` prints.

use serde::Serialize;
use tina_data::Dataset;
use tina_model::{GpuSpeed, ModelError};
use tina_results::forecast::TOLERANCE;
use tina_reward::RewardKind;

use super::{
    GpuKind,
    bill::{self, Bill, Cost, EvaluationCost, LimitReached},
    fit::{DeviceFit, GpuRun, gpus},
    layouts::LayoutComparison,
};

#[derive(Serialize)]
pub struct GpuEstimate {
    pub gpu: GpuKind,
    /// The dtype of the weights, with `auto` resolved.
    pub dtype: &'static str,
    pub longest_sequence_tokens: usize,
    pub completions_per_step: u64,
    pub fits: bool,
    pub devices: Vec<DeviceFit>,
    /// The arguments with which a run that doesn't fit would.
    pub remedy: Option<String>,
    /// This is `None` if the run doesn't fit, or the GPU's speed is unknown.
    pub time: Option<RunTime>,
    /// This is `None` if the GPU's speed is unknown.
    pub comparison: Option<LayoutComparison>,
    pub warnings: Vec<String>,
}

/// The times of a step are those of one that samples.
#[derive(Serialize)]
pub struct RunTime {
    pub mean_prompt_tokens: usize,
    pub median_completion_tokens: f64,
    pub truncated_share: f64,
    pub step_seconds: f64,
    pub sampling_seconds: f64,
    pub training_seconds: f64,
    pub host_seconds: f64,
    pub is_limited_by_kv_cache: bool,
    pub steps: u64,
    pub all_steps: Cost,
    pub evaluations: Option<EvaluationCost>,
    /// The measurement of `data.pass_rate`, if no earlier run has cached it.
    pub pass_rates: Option<EvaluationCost>,
    /// The sum of those three parts, if no limit ends the run.
    pub total_seconds: f64,
    /// The prices are `None` if `cost.usd_per_hour` isn't set.
    pub usd: Option<f64>,
    pub usd_per_hour: Option<f64>,
    pub limit: Option<LimitReached>,
}

impl GpuEstimate {
    /// Estimates `given` on GPUs of this kind, with the roles that it has on the CPU moved to the first
    /// one. Layouts are compared for `cards` GPUs, or else for as many as the run uses.
    pub fn new(
        given: &GpuRun,
        data: Option<&Dataset>,
        gpu: GpuKind,
        cards: Option<u32>,
    ) -> Result<Self, ModelError> {
        let bytes = gpu.memory as usize;
        let placed = given.on_gpus();
        let run = placed.with_resolved_dtype(bytes);
        let names = gpus(&run.config);
        let devices = names.iter().map(|&device| run.fit(device, bytes));
        let algorithm = &run.config.algorithm;
        let mut estimate = Self {
            gpu,
            dtype: run.config.model.dtype.as_str(),
            longest_sequence_tokens: run.longest_sample(),
            completions_per_step: u64::from(algorithm.prompts_per_step)
                * u64::from(algorithm.completions_per_prompt),
            fits: run.fits(bytes)?,
            devices: devices.collect::<Result<_, _>>()?,
            remedy: None,
            time: None,
            comparison: None,
            warnings: Vec::new(),
        };
        if !estimate.fits {
            estimate.remedy = placed.remedy(bytes)?;
        }

        let Some(speed) = gpu.speed else {
            return Ok(estimate);
        };
        estimate.time = RunTime::new(&run, data, bytes, speed)?;
        let cards = cards.unwrap_or(names.len() as u32);
        estimate.comparison = Some(LayoutComparison::new(given, cards, bytes, speed)?);
        estimate.warnings = staleness_warning(&placed, bytes, speed)?
            .into_iter()
            .chain(unmodelled_work(&run))
            .chain(unpriced_work(&run, data))
            .chain(bill::evaluation_length_warning(&run))
            .collect();
        Ok(estimate)
    }
}

impl RunTime {
    fn new(
        run: &GpuRun,
        data: Option<&Dataset>,
        bytes: usize,
        speed: GpuSpeed,
    ) -> Result<Option<Self>, ModelError> {
        let Some(estimate) = run.forecast(bytes, speed)? else {
            return Ok(None);
        };
        let forecast = estimate.forecast;
        let config = &run.config;
        let steps = config.run.steps;

        let job = bill::evaluation_job(run, data);
        let count = bill::EvaluationSchedule::new(config).count(steps);
        let mut bill = Bill {
            config,
            sampled_step: forecast.step,
            offline_step: sft_step_seconds(run, bytes, speed)?.unwrap_or(forecast.step),
            evaluations: EvaluationCost::new(run, &job, count, bytes, speed)?,
            pass_rates: None,
        };
        if let Some(job) = bill::pass_rate_job(run, data) {
            bill.pass_rates = EvaluationCost::new(run, &job, 1, bytes, speed)?;
        }

        let total = Cost::new(config, bill.total_seconds());
        Ok(Some(Self {
            mean_prompt_tokens: run.mean_prompt,
            median_completion_tokens: run.distribution.median,
            truncated_share: run.distribution.truncated_share(),
            step_seconds: forecast.step,
            sampling_seconds: forecast.sampling,
            training_seconds: forecast.training,
            host_seconds: estimate.host,
            is_limited_by_kv_cache: forecast.is_limited_by_kv_cache,
            steps,
            all_steps: Cost::new(config, bill.steps_seconds()),
            evaluations: bill.evaluations,
            pass_rates: bill.pass_rates,
            total_seconds: total.seconds,
            usd: total.usd,
            usd_per_hour: bill::usd_per_hour(config),
            limit: bill.limit_reached(),
        }))
    }
}

/// Returns the time to train on one target for each prompt. Targets are assumed to be as long as
/// completions.
fn sft_step_seconds(
    run: &GpuRun,
    bytes: usize,
    speed: GpuSpeed,
) -> Result<Option<f64>, ModelError> {
    let mut sft = run.clone();
    sft.teacher = None;
    let config = &mut sft.config;
    config.algorithm.completions_per_prompt = 1;
    config.algorithm.kl_beta = 0.0;
    let teacher = &mut config.teacher;
    teacher.source = None;
    teacher.adapter = None;
    teacher.system_prompt = None;
    teacher.top_k = None;

    let estimate = sft.forecast(bytes, speed)?;
    Ok(estimate.map(|estimate| estimate.forecast.training + estimate.host))
}

/// Warns if synchronous training on the same GPUs would be faster, or have more accurate weights.
/// `run` must have the config's own `model.dtype`.
fn staleness_warning(
    run: &GpuRun,
    bytes: usize,
    speed: GpuSpeed,
) -> Result<Option<String>, ModelError> {
    let mut synchronous = run.clone();
    synchronous.config.algorithm.max_staleness = 0;
    let synchronous = synchronous.with_resolved_dtype(bytes);
    let pipelined = run.with_resolved_dtype(bytes);
    let (Some(with), Some(without)) = (
        pipelined.forecast(bytes, speed)?,
        synchronous.forecast(bytes, speed)?,
    ) else {
        return Ok(None);
    };

    let mut costs = Vec::new();
    let slowdown = with.forecast.step / without.forecast.step;
    if slowdown > TOLERANCE {
        costs.push(format!("makes a step {slowdown:.1} times as long"));
    }
    let [dtype, better] = [&pipelined, &synchronous].map(|run| run.config.model.dtype.as_str());
    if dtype != better {
        costs.push(format!("needs weights in {dtype} instead of {better}"));
    }
    if costs.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "on this GPU, algorithm.max_staleness = {} {}, because the KV cache and training need memory at \
         the same time. To avoid that, add --set algorithm.max_staleness=0",
        run.config.algorithm.max_staleness,
        costs.join(" and ")
    )))
}

/// Names the parts of the run that the forecast has to make assumptions about.
fn unmodelled_work(run: &GpuRun) -> Vec<String> {
    let mut warnings = Vec::new();
    if run.config.rollout.workers.is_empty() {
        warnings.push(
            "rollout.workers is empty, so the time of a step assumes one worker that you start, with \
             unlimited memory for its KV cache; list the workers to include their memory"
                .to_owned(),
        );
    }
    if run.config.has_environment() {
        warnings.push(
            "the times are for one model call in each episode, and exclude the environment's own"
                .to_owned(),
        );
    }
    if run.config.stage_schedule().offline_steps() > 0 {
        warnings.push(
            "the layouts are compared as if SFT steps sampled like RL steps, so their GPU hours are too \
             high; the total prices SFT steps without sampling"
                .to_owned(),
        );
    }
    warnings
}

/// Names what the run pays for, but the total lacks.
fn unpriced_work(run: &GpuRun, data: Option<&Dataset>) -> Option<String> {
    let config = &run.config;
    let mut parts = Vec::new();
    if data.is_none() && !config.eval.suites.is_empty() {
        parts.push("eval.suites, whose files couldn't be read");
    }
    if data.is_none() && config.data.pass_rate.is_some() {
        parts.push("data.pass_rate, because the dataset couldn't be read");
    }
    if config.algorithm.max_resamples > 0 {
        parts.push("the groups that dynamic sampling replaces");
    }
    let mut rewards = config.reward.iter();
    if rewards.any(|reward| matches!(reward.kind, RewardKind::LlmJudge(_))) {
        parts.push("the time and the fees of LLM judges");
    }
    if parts.is_empty() {
        return None;
    }
    Some(format!("the total leaves out {}", parts.join("; and ")))
}
