//! Compares the measured time of a step with what `tina check --gpu` forecasts for it.

use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_forecast::{AssumedLengths, GpuRun, assumed_distribution};
use tina_metrics::{Metric, StepRecord};
use tina_model::{ChatMessage, Device, Gpu, GpuSpeed, ModelError, TextModel};
use tina_results::{
    forecast::{Forecast, Lengths, LogNormal},
    statistics,
};

use crate::commands::doctor::report::{Finding, Status};

/// Matrices of this size saturate a big GPU, and are those of `tina check --gpu`.
const MATRIX_SIZE: usize = 4096;
const TRIAL_MATRIX_SIZE: usize = 256;
/// A GPU that would need longer for one large matmul is described by the small one.
const MAX_MATMUL_SECONDS: f64 = 1.0;
const BISECTIONS: usize = 30;

/// `learner` is the device that the learner has reported, which shows its backend. `steps` isn't empty.
pub(super) fn compare(
    config: &RunConfig,
    learner: DeviceName,
    text: &TextModel,
    prompt: &str,
    steps: &[&StepRecord],
) -> Vec<Finding> {
    let mean = |metric| statistics::mean(steps.iter().filter_map(|step| step.get(metric)));
    let tokens = mean(Metric::TokensSampled);
    let length = mean(Metric::CompletionTokensMean);

    let (basis, forecast) = match forecast(config, learner, text, prompt, length) {
        Ok(Some((speed, forecast))) => (describe_speed(learner, speed), Some(forecast)),
        Ok(None) => {
            let detail = "none, because it is only for Tina's own CUDA kernels";
            (Finding::new("forecast", Status::Ok, detail), None)
        }
        Err(error) => {
            let finding = Finding::new("forecast", Status::Warning, error.to_string());
            (finding, None)
        }
    };
    let timing = |name, seconds, forecast| describe_time(name, tokens, seconds, forecast);
    let sampling = mean(Metric::SecondsSample);
    let update = mean(Metric::SecondsLearn);
    let whole = mean(Metric::SecondsTotal);
    vec![
        basis,
        timing("sampling time", sampling, forecast.map(|one| one.sampling)),
        timing("training time", update, forecast.map(|one| one.training)),
        timing("step time", whole, forecast.map(|one| one.step)),
    ]
}

fn describe_speed(device: DeviceName, speed: GpuSpeed) -> Finding {
    let detail = format!(
        "for GPUs like {device}, which copies {:.0} GB/s and multiplies at {:.1} TFLOP/s in bf16",
        speed.bandwidth / 1e9,
        speed.flops / 1e12
    );
    Finding::new("forecast", Status::Ok, detail).with_figures([
        ("bytes_per_second", speed.bandwidth),
        ("flops_per_second", speed.flops),
    ])
}

/// A slow step is no failure, because the forecast is only a model.
fn describe_time(name: &str, tokens: f64, seconds: f64, forecast: Option<f64>) -> Finding {
    let mut detail = format!(
        "{seconds:.2} s for {tokens:.0} tokens, {:.0} tokens/s",
        tokens / seconds
    );
    let mut figures = vec![("tokens", tokens), ("seconds", seconds)];
    if let Some(forecast) = forecast {
        let ratio = seconds / forecast;
        detail += &format!("; {ratio:.1} times the forecast of {forecast:.2} s");
        figures.push(("forecast_seconds", forecast));
    }
    Finding::new(name, Status::Ok, detail).with_figures(figures)
}

fn forecast(
    config: &RunConfig,
    learner: DeviceName,
    text: &TextModel,
    prompt: &str,
    mean_length: f64,
) -> Result<Option<(GpuSpeed, Forecast)>, ModelError> {
    if learner.native_gpu().is_none() {
        return Ok(None);
    }
    let Device::Cuda(gpu) = Device::open(learner)? else {
        return Ok(None);
    };
    let speed = measure(&gpu)?;
    let bytes = gpu.total_bytes()?;

    let lengths = AssumedLengths {
        prompt: count_prompt_tokens(text, prompt)?,
        completion: config.max_tokens() as usize,
    };
    let distribution = distribution_with_mean(config, mean_length);
    let run = GpuRun::open(config.clone(), lengths, distribution)?.with_resolved_dtype(bytes);
    let Some(estimate) = run.forecast(bytes, speed)? else {
        let problem = "none, because the memory estimate says that this run doesn't fit the GPU";
        return Err(ModelError::Other(problem.to_owned()));
    };
    Ok(Some((speed, estimate.forecast)))
}

fn measure(gpu: &Gpu) -> Result<GpuSpeed, ModelError> {
    let small = gpu.measure(TRIAL_MATRIX_SIZE)?;
    let flops = 2.0 * (MATRIX_SIZE as f64).powi(3);
    if flops / small.flops > MAX_MATMUL_SECONDS {
        return Ok(small);
    }
    gpu.measure(MATRIX_SIZE)
}

fn count_prompt_tokens(text: &TextModel, prompt: &str) -> Result<usize, ModelError> {
    let rendered = match &text.chat {
        Some(template) => template.render(&[ChatMessage::user(prompt)], true)?,
        None => prompt.to_owned(),
    };
    Ok(text.tokenizer.encode(&rendered)?.len())
}

/// Truncation lowers a distribution's mean, so its median is found by bisection.
fn distribution_with_mean(config: &RunConfig, mean: f64) -> LogNormal {
    let mut distribution = assumed_distribution(config, None);
    let mut low = 0.0;
    let mut high = 100.0 * distribution.limit;
    for _ in 0..BISECTIONS {
        distribution.median = f64::midpoint(low, high);
        if Lengths::from_distribution(distribution, 0.0, 1.0).mean < mean {
            low = distribution.median;
        } else {
            high = distribution.median;
        }
    }
    distribution
}
