//! Estimates the time and the price of an evaluation on a kind of GPU, without sampling.

use serde::Serialize;
use tina_base::device::DeviceName;
use tina_data::ProgressCallback;
use tina_forecast::{
    AssumedLengths, EvaluationCost, GpuKind, GpuRun, ONLY_OWN_KERNELS, UsesTorch,
    assumed_distribution, evaluation_job, evaluation_length_warning, gpus, refuse_torch_devices,
    refuse_torch_models, usd_per_hour,
};
use tina_model::Dtype;
use tina_run::open::BASE;

use super::{EvaluationOptions, load::load};
use crate::EvalError;

/// Why an evaluation has no forecast.
#[derive(Debug, thiserror::Error)]
pub enum ForecastError {
    #[error("--gpu: the time depends on the GPU's speed, so give its name instead of its size")]
    UnknownSpeed,
    #[error("{0}. {ONLY_OWN_KERNELS}")]
    UsesTorch(UsesTorch),
    #[error(
        "the model and one completion of {0} tokens don't fit in this GPU's memory; lower --max-tokens, or \
         quantize the model with --set model.dtype=q8_0"
    )]
    DoesNotFit(u32),
}

#[derive(Debug, Serialize)]
pub struct EvaluationForecast {
    pub gpu: GpuKind,
    /// The number of GPUs that the config's workers use.
    pub cards: usize,
    /// The dtype of the weights, with `auto` resolved.
    pub dtype: &'static str,
    pub median_completion_tokens: f64,
    pub usd_per_hour: Option<f64>,
    /// There is one evaluation for each adapter.
    pub evaluations: EvaluationCost,
}

/// Estimates the evaluation of `options`, with its workers moved to GPUs of this kind. The adapters needn't
/// exist yet. `median_tokens` is the median length of a completion, if the user knows it. This function blocks.
pub fn forecast(
    mut options: EvaluationOptions,
    gpu: GpuKind,
    median_tokens: Option<usize>,
    note: &ProgressCallback<'_>,
) -> Result<EvaluationForecast, EvalError> {
    options.check()?;
    let speed = gpu.speed.ok_or(ForecastError::UnknownSpeed)?;
    let distribution = assumed_distribution(&options.config, median_tokens);
    let mut adapters = std::mem::replace(&mut options.adapters, vec![BASE.to_owned()]);
    adapters.sort();
    adapters.dedup();
    options.launch = false;
    let loaded = load(options, note)?.run;

    let mut config = (*loaded.config).clone();
    config.teacher.source = None;
    // Unlike training, an evaluation never quantizes a model to make it fit.
    if config.model.dtype == Dtype::Auto {
        config.model.dtype = Dtype::Bf16;
    }
    let max_tokens = config.eval_max_tokens();
    let lengths = AssumedLengths {
        prompt: loaded.data.longest_prompt(),
        completion: max_tokens as usize,
    };
    let run = GpuRun::open(config, lengths, distribution)?;
    let devices = run.config.rollout.workers.iter().map(|one| one.device);
    refuse_torch_devices(devices).map_err(ForecastError::UsesTorch)?;
    refuse_torch_models(&run).map_err(ForecastError::UsesTorch)?;
    let bytes = gpu.memory as usize;
    let run = only_workers(run.on_gpus());

    if median_tokens.is_none()
        && let Some(warning) = evaluation_length_warning(&run)
    {
        note(format!("warning: {warning}"));
    }

    let job = evaluation_job(&run, Some(&loaded.data));
    let evaluations = EvaluationCost::new(&run, &job, adapters.len() as u64, bytes, speed)?;
    Ok(EvaluationForecast {
        gpu,
        cards: gpus(&run.config).len().max(1),
        dtype: run.config.model.dtype.as_str(),
        median_completion_tokens: distribution.median,
        usd_per_hour: usd_per_hour(&run.config),
        evaluations: evaluations.ok_or(ForecastError::DoesNotFit(max_tokens))?,
    })
}

/// An evaluation has no learner, so the workers have all of their GPUs' memory.
fn only_workers(mut run: GpuRun) -> GpuRun {
    let learner = &mut run.config.learner;
    learner.device = DeviceName::Cpu;
    learner.ranks = 1;
    learner.rank_devices = None;
    run
}
