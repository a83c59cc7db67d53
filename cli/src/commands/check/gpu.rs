//! Estimates a checked config on a kind of GPU, or on those of this machine.

use tina_config::RunConfig;
use tina_forecast::{
    AssumedLengths, GpuEstimate, GpuKind, GpuRun, ONLY_OWN_KERNELS, assumed_distribution, gpus,
    refuse_torch_devices, refuse_torch_models,
};
use tina_model::{BackendNeeds, Device, DeviceName, ModelError, TorchFallback, gpu_plan::CONTEXT};
use tina_prepare::{Fallbacks, Inspection, longest_sequence};

use super::{Args, checks::Checked, text, to_json};
use crate::Failure;

/// The size of the square matrices in the GPU benchmark, large enough to saturate a big GPU.
const BENCHMARK_MATRIX_SIZE: usize = 4096;
/// Common GPU memory sizes, in GB.
const SIZES: [usize; 9] = [6, 8, 12, 16, 24, 32, 48, 80, 141];

/// Prints the estimate of `--gpu`, and fails if the run doesn't fit.
pub(super) fn print_estimate(checked: &Checked, kind: GpuKind, args: &Args) -> Result<(), Failure> {
    let Some(inspection) = &checked.inspection else {
        return Err("there is no estimate without the model's config; correct model.source".into());
    };
    let config = &inspection.config;
    let workers = config.rollout.workers.iter().map(|worker| worker.device);
    refuse_torch_devices(config.learner_devices().into_iter().chain(workers)).map_err(|error| {
        format!("{error}. {ONLY_OWN_KERNELS}; for those, use --device cuda:0 and model.backend = \"auto\"")
    })?;
    let run = open_run(config.clone(), inspection, args)?;
    refuse_torch_models(&run).map_err(|error| {
        format!("{error}. A run on `cuda:N` uses PyTorch, for which there is no forecast")
    })?;
    if args.prompt_tokens.is_some() {
        longest_sequence(&run.config, &run.model, run.lengths.prompt)?;
    }

    let estimate = GpuEstimate::new(&run, inspection.data.as_ref(), kind, args.cards)?;
    if args.json {
        let mut json = to_json(checked);
        json["estimate"] = serde_json::to_value(&estimate)?;
        super::print_json(&json);
    } else {
        println!("{}", text::estimate(&estimate, &run));
    }
    for warning in &estimate.warnings {
        eprintln!("warning: {warning}");
    }

    if estimate.fits {
        return Ok(());
    }
    let remedy = text::remedy(estimate.remedy.as_deref());
    Err(format!("the run doesn't fit in this GPU's memory; {remedy}").into())
}

fn open_run(config: RunConfig, inspection: &Inspection, args: &Args) -> Result<GpuRun, ModelError> {
    let prompts = args.prompt_lengths(inspection);
    let lengths = AssumedLengths {
        prompt: prompts.longest,
        completion: config.max_tokens() as usize,
    };
    let distribution = assumed_distribution(&config, args.completion_tokens);
    let mut run = GpuRun::open(config, lengths, distribution)?;
    run.mean_prompt = prompts.mean;
    Ok(run)
}

/// Prints the memory use of the config's GPUs as TOML comments.
pub(super) fn print_memory(inspection: &Inspection, fallbacks: &Fallbacks, args: &Args) {
    let config = fallbacks.apply(&inspection.config);
    if gpus(&config).is_empty() {
        return;
    }
    let found = open_run(config, inspection, args).and_then(|run| describe_memory(&run));
    let lines =
        found.unwrap_or_else(|error| vec![format!("GPU memory can't be estimated: {error}")]);
    println!();
    for line in lines {
        println!("# {line}");
    }
}

fn describe_memory(run: &GpuRun) -> Result<Vec<String>, ModelError> {
    let mut lines = Vec::new();
    for device in gpus(&run.config) {
        match Device::open(device).ok().and_then(|gpu| free_bytes(&gpu)) {
            Some(bytes) => lines.push(describe_local_gpu(run, device, bytes)?),
            None => lines.extend(describe_sizes(run, device)?),
        }
    }
    Ok(lines)
}

fn describe_local_gpu(
    run: &GpuRun,
    device: DeviceName,
    bytes: usize,
) -> Result<String, ModelError> {
    let total = tina_model::gpu_memory(device).map_or(bytes, |memory| memory.total);
    let resolved = run.with_resolved_dtype(total);
    let fit = resolved.fit(device, bytes)?;
    let dtype = resolved.config.model.dtype.as_str();
    if fit.fits {
        return Ok(format!("{device}  fits: {}", text::summary(&fit, dtype)));
    }
    let remedy = text::remedy(run.remedy(bytes)?.as_deref());
    let shortfall = text::shortfall(&fit, dtype, bytes as f64);
    Ok(format!("{device}  {shortfall}; {remedy}"))
}

/// Describes a GPU that this machine lacks in each common memory size. The list ends at the first size
/// that holds all completions of a step, and needs no activation checkpointing.
fn describe_sizes(run: &GpuRun, device: DeviceName) -> Result<Vec<String>, ModelError> {
    let least = run.with_resolved_dtype(0).fit(device, 0)?.min_bytes;
    let mut lines = vec![format!(
        "{device} needs at least {}:",
        text::gigabytes(least)
    )];
    let in_flight = run.config.completions_in_flight() as usize;
    for gb in SIZES {
        let bytes = gb * 1_000_000_000;
        let resolved = run.with_resolved_dtype(bytes);
        let fit = resolved.fit(device, bytes)?;
        if !fit.fits {
            continue;
        }
        let dtype = resolved.config.model.dtype.as_str();
        lines.push(format!("  {gb:>3} GB  {}", text::summary(&fit, dtype)));
        if fit
            .kv_cache_completions
            .is_none_or(|room| room >= in_flight)
            && fit.checkpointed_share.is_none_or(|share| share == 0.0)
        {
            break;
        }
    }
    Ok(lines)
}

/// Returns the GPU memory that would be available to a run on this machine.
fn free_bytes(device: &Device) -> Option<usize> {
    match device {
        // Add back the memory of this process's CUDA context, which is freed before the run starts.
        Device::Cuda(gpu) => Some(gpu.free_bytes()? + CONTEXT),
        Device::Cpu | Device::Torch(_) => None,
    }
}

pub(super) fn measure_local() -> Result<GpuKind, Failure> {
    let name = DeviceName::Cuda(0);
    if let Some(fallback) =
        TorchFallback::choose(name, &BackendNeeds::default()).map_err(ModelError::from)?
    {
        let remedy = "`tina doctor --full` measures this GPU";
        return Err(format!("{fallback}. {ONLY_OWN_KERNELS}; {remedy}").into());
    }
    let device = Device::open(name)?;
    let Device::Cuda(gpu) = &device else {
        return Err("no GPU found".into());
    };
    Ok(GpuKind {
        name: Some("this machine's GPU"),
        memory: free_bytes(&device).unwrap_or_default() as f64,
        speed: Some(gpu.measure(BENCHMARK_MATRIX_SIZE)?),
    })
}
