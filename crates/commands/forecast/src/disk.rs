//! Estimates the peak size of a run's folder, and compares it with the free space.

use std::path::Path;

use tina_config::RunConfig;
use tina_model::{DeviceName, LoraConfig, ModelConfig};
use tina_results::words;

use super::forecast::AssumedLengths;

/// The steps that are assumed if they depend on a dataset that isn't on this machine.
const ASSUMED_STEPS: u64 = 1000;
/// The journal stores a token's id, and about four characters of text.
const PROMPT_TOKEN_BYTES: f64 = 8.0;
/// A sampled token also has a log-prob.
const SAMPLED_TOKEN_BYTES: f64 = PROMPT_TOKEN_BYTES + 4.0;
/// Where the learner's log-prob differs from the worker's, the difference is stored too.
const MISMATCH_BYTES: f64 = 2.0;
/// This covers a row's ids, policy version, rewards and index entry.
const ROW_BYTES: f64 = 200.0;
/// This covers a step's metrics, its timeline and its lines in the logs.
const STEP_BYTES: f64 = 2000.0;
/// The size of the run's copy of the tokenizer, for each token of the vocabulary.
const VOCABULARY_ENTRY_BYTES: f64 = 45.0;

/// All sizes are in bytes.
pub struct DiskUse {
    adapters: f64,
    checkpoints: f64,
    journal: f64,
    steps: u64,
    lengths: AssumedLengths,
}

impl DiskUse {
    pub fn new(config: &RunConfig, model: &ModelConfig, lengths: AssumedLengths) -> Self {
        let steps = if steps_depend_on_dataset(config) {
            ASSUMED_STEPS
        } else {
            config.run.steps
        };
        let parameters = LoraConfig::from(&config.lora).parameter_count(model);
        let adapter = (parameters * size_of::<f32>()) as f64;
        // A checkpoint has the adapter, the optimiser's two moments, and perhaps a reference adapter.
        let checkpoint = adapter * (3.0 + f64::from(config.has_reference_adapter()));
        let tokenizer = model.vocab_size as f64 * VOCABULARY_ENTRY_BYTES;

        Self {
            adapters: kept_adapters(config, steps) as f64 * adapter,
            checkpoints: kept_checkpoints(config, steps) as f64 * checkpoint,
            journal: training_bytes(config, steps, lengths)
                + evaluation_bytes(config, steps, lengths)
                + tokenizer,
            steps,
            lengths,
        }
    }

    fn total(&self) -> f64 {
        self.adapters + self.checkpoints + self.journal
    }

    /// Describes the estimate as TOML comments.
    pub fn describe(&self) -> String {
        format!(
            "# Disk: about {} at the peak: adapters {}, checkpoints {}, journal and logs {}.\n\
             # This assumes {}, --prompt-tokens {} and --completion-tokens {}, and excludes downloads.",
            size(self.total()),
            size(self.adapters),
            size(self.checkpoints),
            size(self.journal),
            words::steps(self.steps),
            self.lengths.prompt,
            self.lengths.completion,
        )
    }

    /// Says, as TOML comments, what the estimate assumes if the dataset couldn't be read.
    pub fn caveats_without_dataset(config: &RunConfig) -> String {
        let mut text = String::new();
        if steps_depend_on_dataset(config) {
            text +=
                "# `tina data` shows the steps of data.epochs; give them with --set run.steps=N.\n";
        }
        if !config.can_measure("") && config.eval_examples() > 0 {
            text += "# It includes evaluations, which the run skips if no row has a reference answer. \
                     `tina data` shows that; leave them out with --set eval.examples=0.\n";
        }
        text
    }

    pub fn warning(&self, config: &RunConfig) -> Option<String> {
        let free = free_bytes(&config.run_dir())?;
        if self.total() <= free {
            return None;
        }
        Some(format!(
            "a run of {} may need {} in {}, where {} are free. Free some space, set run.dir to another \
             disk, or keep fewer adapters (run.keep_every) or checkpoints (learner.keep_checkpoints)",
            words::steps(self.steps),
            size(self.total()),
            config.run.dir,
            size(free),
        ))
    }
}

fn steps_depend_on_dataset(config: &RunConfig) -> bool {
    config.run.steps == 0 && config.data.epochs.is_some()
}

fn kept_adapters(config: &RunConfig, steps: u64) -> u64 {
    let newest = config.run.keep_last.min(steps);
    let milestones = (steps - newest)
        .checked_div(config.run.keep_every)
        .unwrap_or(0);
    // The best adapter is kept too, and an old one is deleted only after its successor is written.
    steps.min(newest + milestones + 2)
}

fn kept_checkpoints(config: &RunConfig, steps: u64) -> u64 {
    let written = steps.div_ceil(config.learner.checkpoint_every.unwrap_or(1));
    // An old checkpoint is deleted only after its successor is written.
    let kept = u64::from(config.learner.keep_checkpoints) + 1 + u64::from(config.has_sft());
    written.min(kept) + u64::from(config.lora.init_from.is_some())
}

fn prompt_bytes(lengths: AssumedLengths) -> f64 {
    ROW_BYTES + lengths.prompt as f64 * PROMPT_TOKEN_BYTES
}

fn training_bytes(config: &RunConfig, steps: u64, lengths: AssumedLengths) -> f64 {
    let algorithm = &config.algorithm;
    let has_mismatch = config.lora.dropout > 0.0
        || algorithm.max_staleness > 0
        || config.learner.device != DeviceName::Cpu;
    let token = SAMPLED_TOKEN_BYTES + f64::from(has_mismatch) * MISMATCH_BYTES;
    let completion = ROW_BYTES + lengths.completion as f64 * token;
    let group = prompt_bytes(lengths) + f64::from(algorithm.completions_per_prompt) * completion;
    // Groups that dynamic sampling has replaced stay in the journal.
    let attempts = 1.0 + f64::from(algorithm.max_resamples);

    let sft_steps = config.stage_schedule().offline_steps().min(steps);
    let per_prompt =
        sft_steps as f64 * prompt_bytes(lengths) + (steps - sft_steps) as f64 * attempts * group;
    f64::from(algorithm.prompts_per_step) * per_prompt + steps as f64 * STEP_BYTES
}

fn evaluation_bytes(config: &RunConfig, steps: u64, lengths: AssumedLengths) -> f64 {
    let eval = &config.eval;
    let evaluations = super::bill::EvaluationSchedule::new(config).count(steps);

    // Completions that reach the limit in training are assumed to reach that of evaluations too.
    let limit_ratio = f64::from(config.eval_max_tokens()) / f64::from(config.max_tokens());
    let completion = ROW_BYTES + lengths.completion as f64 * limit_ratio * SAMPLED_TOKEN_BYTES;
    let example = prompt_bytes(lengths) + f64::from(eval.samples) * completion;
    evaluations as f64 * config.eval_examples() as f64 * example
}

/// Returns the free space of the disk on which `folder` is, or would be created.
fn free_bytes(folder: &Path) -> Option<f64> {
    let folder = std::path::absolute(folder).ok()?;
    let disk = folder
        .ancestors()
        .find_map(|parent| rustix::fs::statvfs(parent).ok())?;
    Some(disk.f_bavail as f64 * disk.f_frsize as f64)
}

fn size(bytes: f64) -> String {
    if bytes < 1e9 {
        format!("{:.1} MB", bytes / 1e6)
    } else {
        format!("{:.1} GB", bytes / 1e9)
    }
}
