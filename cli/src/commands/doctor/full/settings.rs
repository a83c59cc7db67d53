//! The built-in config and dataset of `tina doctor --full`.

use std::fs;

use serde_json::json;
use tempfile::TempDir;
use tina_base::device::DeviceName;
use tina_config::{MAX_SLOTS, RunConfig, Settings};
use tina_run::open::check_config;

use crate::{Failure, commands::doctor::Args};

/// This is the quickstart's model, which downloads in seconds and trains on any device.
const DEFAULT_MODEL: &str = "hf:HuggingFaceTB/SmolLM2-135M-Instruct";
const CONFIG: &str = include_str!("config.toml");
pub(super) const PROMPTS: [&str; 8] = [
    "Tell me about the sea.",
    "Tell me about a bicycle.",
    "Tell me about winter.",
    "Tell me about your favourite meal.",
    "Tell me about a library.",
    "Tell me about the moon.",
    "Tell me about an old city.",
    "Tell me about music.",
];
/// With these sizes a step takes seconds on a CPU, and has micro-batches for several ranks.
pub(super) const SHORT: [&str; 2] = ["sampling.max_tokens=64", "learner.micro_batch_tokens=512"];

pub(super) fn model_source(args: &Args) -> &str {
    args.model.as_deref().unwrap_or(DEFAULT_MODEL)
}

/// A run's settings, with the temporary folder that has its dataset and gets its files.
pub(super) struct Setup {
    pub(super) folder: TempDir,
    pub(super) settings: Settings,
}

impl Setup {
    /// Puts a worker on each of `devices`, which isn't empty. `--set` takes precedence over `sizes`.
    pub(super) fn new(
        devices: &[DeviceName],
        sizes: &[&str],
        args: &Args,
    ) -> Result<Self, Failure> {
        let folder = tempfile::Builder::new().prefix("tina-doctor-").tempdir()?;
        let rows = PROMPTS.map(|prompt| format!("{}\n", json!({ "question": prompt })));
        fs::write(folder.path().join("prompts.jsonl"), rows.concat())?;

        let workers = devices.iter().map(|one| format!("{{device='{one}'}}"));
        let mut sets = vec![
            format!("model.source={}", json!(model_source(args))),
            format!("model.dtype={}", args.dtype.as_str()),
            format!("run.dir={}", json!(folder.path())),
            format!("algorithm.prompts_per_step={}", PROMPTS.len()),
            format!("learner.device={}", devices[0]),
            format!("rollout.workers=[{}]", Vec::from_iter(workers).join(",")),
        ];
        sets.extend(sizes.iter().map(ToString::to_string));
        sets.extend_from_slice(&args.sets);

        let name = "the config of `tina doctor --full`";
        let mut settings = Settings::parse(CONFIG, name, folder.path(), &sets, check_config)?;
        share_evenly(&mut settings.config);
        Ok(Self { folder, settings })
    }
}

/// Limits each worker to its share of a step, so that the fastest can't take all of it.
fn share_evenly(config: &mut RunConfig) {
    let workers = config.rollout.workers.len().max(1) as u64;
    let share = config.completions_in_flight().div_ceil(workers);
    let share = share.min(MAX_SLOTS.into()) as u32;
    let slots = *config.rollout.slots.get_or_insert(share);
    config.rollout.max_slots.get_or_insert(slots);
}
