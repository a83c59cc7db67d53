//! Decides which of a run's settings the exported adapter was trained with. It has seen neither those
//! of a later fork or update, nor those of RL if it is from the SFT stage.

use tina_config::{RunConfig, TrainingStage};
use tina_run::{journal::JournalReader, settings_history::SettingsHistory};

use crate::ExportError;

/// These keys of `[algorithm]` apply to every step. The others need sampled completions or an RL loss.
const BATCH_KEYS: [&str; 2] = ["prompts_per_step", "iterations"];
const GROUP_KEYS: [&str; 3] = ["completions_per_prompt", "max_staleness", "max_resamples"];
/// SFT has its own schedule, unless `sft.shared_schedule` is set.
const SCHEDULE_KEYS: [&str; 5] = [
    "decay",
    "min_lr_ratio",
    "warmup_steps",
    "warmup_from_zero",
    "schedule_steps",
];
const RL_LEARNER_KEYS: [&str; 3] = ["max_policy_change", "max_logprob_mismatch", "full_entropy"];

/// The last step that an adapter was trained in.
pub(crate) struct AdapterStage {
    pub(super) config: RunConfig,
    pub(super) stage: TrainingStage,
}

impl AdapterStage {
    /// `latest` is the config that the run last started with. It also describes an adapter that no step
    /// has produced.
    pub(crate) fn new(
        latest: &RunConfig,
        journal: Option<&JournalReader>,
        step: Option<u64>,
    ) -> Result<Self, ExportError> {
        let step = step.filter(|step| *step > 0);
        let mut config = latest.clone();
        if let (Some(journal), Some(step)) = (journal, step) {
            let history = SettingsHistory::read(journal, &latest.run_dir())?;
            if let Some(own) = history.config_of(step)
                && Some(own) != history.latest()
            {
                // The export has the latest files, and the card's figures are of the latest evaluations.
                config.clone_from(own);
                config.run.dir.clone_from(&latest.run.dir);
                config.run.name.clone_from(&latest.run.name);
                config.model.source.clone_from(&latest.model.source);
                config.eval.clone_from(&latest.eval);
            }
        }

        let last_step = step.unwrap_or(config.run.steps);
        let mut stage = TrainingStage::Rl;
        if last_step > 0 {
            stage = config.stage(last_step);
        }
        Ok(Self { config, stage })
    }

    /// Whether a key, such as `learner.lr`, has affected the adapter or its evaluation.
    pub(super) fn uses(&self, key: &str) -> bool {
        if self.stage.is_rl() {
            return true;
        }
        let sft = &self.config.sft;
        let samples = self.stage == TrainingStage::RejectionSampling;
        match key.split_once('.').unwrap_or_default() {
            ("algorithm", name) => {
                BATCH_KEYS.contains(&name) || samples && GROUP_KEYS.contains(&name)
            }
            ("sampling", "temperature") => samples || self.config.data.pass_rate.is_some(),
            ("learner", "lr") => sft.shared_schedule || sft.lr.is_none(),
            ("learner", name) if SCHEDULE_KEYS.contains(&name) => sft.shared_schedule,
            ("learner", name) => !RL_LEARNER_KEYS.contains(&name),
            ("reward", _) => samples,
            _ => true,
        }
    }
}
