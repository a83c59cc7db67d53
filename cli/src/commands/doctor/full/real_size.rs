//! Runs the check at real size on one device, whether or not that has passed before.

use std::time::Duration;

use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_model::{
    BackendNeeds, BatchSizes, Decoder, Device, LoadOptions, ModelError, Part, RealSizeReport,
    check_at_real_size,
};

use super::settings::{SHORT, Setup, model_source};
use crate::{
    Failure,
    commands::doctor::{
        Args, gpus,
        report::{Finding, Status},
    },
};

/// This includes loading a large model on a slow device.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// A GPU is checked at the sizes of `deploy/two-gpus.toml`, where a worker decodes 80 sequences. They
/// would take a CPU too long.
const PAPER: [&str; 3] = [
    "sampling.max_tokens=3584",
    "lora.rank=32",
    "algorithm.completions_per_prompt=10",
];
/// The room for a prompt with its chat template.
const PROMPT_TOKENS: usize = 64;

fn name(device: DeviceName) -> String {
    format!("{device} real size")
}

/// The process ends before training starts, so its memory is free again.
pub(super) async fn in_own_process(
    device: DeviceName,
    args: &Args,
) -> Result<Vec<Finding>, Failure> {
    let mut options = vec![
        "--full".to_owned(),
        format!("--real-size-on={device}"),
        format!("--model={}", model_source(args)),
        format!("--dtype={}", args.dtype.as_str()),
    ];
    options.extend(args.sets.iter().map(|set| format!("--set={set}")));
    let options = Vec::from_iter(options.iter().map(String::as_str));
    gpus::in_own_process(&name(device), &options, TIMEOUT).await
}

pub(in crate::commands::doctor) fn check_one(
    device: DeviceName,
    args: &Args,
) -> Result<Vec<Finding>, Failure> {
    let sizes: &[&str] = if device.is_gpu() { &PAPER } else { &SHORT };
    let setup = Setup::new(&[device], sizes, args)?;
    let checked = check(device, &setup.settings.config);
    Ok(checked.unwrap_or_else(|error| vec![failure(device, &error)]))
}

fn check(device: DeviceName, config: &RunConfig) -> Result<Vec<Finding>, ModelError> {
    let mut model = tina_model::open(&config.model.source.parse()?)?;
    let context = config.model.longer_context();
    model.text.config.extend_context(context)?;
    let dtype = config.model.dtype;
    let resolved = Device::resolve(device, &BackendNeeds::new(&model, dtype))?;
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_training(Device::open(resolved)?)
    };
    let decoder = Decoder::load_verified(&model, &options)?;

    let longest = PROMPT_TOKENS + config.max_tokens() as usize;
    let sizes = config.batch_sizes(longest.min(model.text.config.max_positions));
    let finding = match check_at_real_size(&decoder, &model.text.tokenizer, &sizes) {
        Ok(report) => describe(device, &sizes, &report),
        Err(error) => failure(device, &error),
    };

    let mut findings = vec![finding];
    let warning = decoder.take_warning();
    if !warning.is_empty() {
        let name = format!("{device} warning");
        findings.push(Finding::new(name, Status::Warning, warning));
    }
    Ok(findings)
}

fn failure(device: DeviceName, error: &ModelError) -> Finding {
    Finding::new(name(device), Status::Failed, error.to_string())
}

fn describe(device: DeviceName, sizes: &BatchSizes, report: &RealSizeReport) -> Finding {
    let shares = largest_shares(report);
    let texts = shares
        .iter()
        .map(|(part, share)| format!("{} {:.0} %", part.replace('_', " "), 100.0 * share));
    let detail = format!(
        "passed in {:.1} s, with sequences of {} tokens; errors as shares of their tolerances: {}",
        report.seconds,
        sizes.sequence_tokens,
        Vec::from_iter(texts).join(", ")
    );
    let finding = Finding::new(name(device), Status::Ok, detail);
    finding.with_figures(shares.into_iter().chain([("seconds", report.seconds)]))
}

/// Gradients are compared for each module, so this keeps the worst of each kind of comparison.
fn largest_shares(report: &RealSizeReport) -> Vec<(&'static str, f64)> {
    let mut shares: Vec<(&'static str, f64)> = Vec::new();
    for comparison in &report.comparisons {
        let kind = match comparison.part {
            // These have no tolerance to use up.
            Part::Adapter | Part::RepeatedForward { .. } | Part::RepeatedBackward { .. } => {
                continue;
            }
            Part::Prefill { .. } => "prefill",
            Part::Decoding { .. } => "decoding",
            Part::Sampling { .. } => "sampling",
            Part::Forward { .. } => "forward",
            Part::Backward { .. } => "backward",
            Part::Gradient { .. } => "finite_differences",
            Part::TopKSelection { .. } | Part::TopKForward { .. } | Part::TopKBackward { .. } => {
                "distillation"
            }
        };
        let share = f64::from(comparison.share());
        match shares.iter_mut().find(|(known, _)| *known == kind) {
            Some((_, largest)) => *largest = largest.max(share),
            None => shares.push((kind, share)),
        }
    }
    shares
}
