//! The config that each step of a run was trained with. It changes when a run is forked, updated, or resumed
//! with another schedule, and a step can only be replayed with its own.

use std::path::Path;

use serde::{Deserialize, Serialize};
use tina_config::{Choices, RunConfig, Settings};

use crate::{
    ProgramIdentity,
    journal::{JournalError, JournalReader, JournalWrite, fingerprint},
    upgrade,
};

/// A config that applies from the step after `after_step` on.
#[derive(Clone, Debug)]
pub struct Stage {
    pub after_step: u64,
    pub config: RunConfig,
    pub digests: StageDigests,
    /// Whether `tina control reload` has begun this stage.
    pub is_reloaded: bool,
}

/// The content of the inputs that the config only names by their location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageDigests {
    pub dataset: String,
    /// The digests of the teacher's model and adapter, as far as they are known.
    pub teacher: [Option<String>; 2],
    #[serde(default)]
    pub programs: ProgramIdentity,
}

impl StageDigests {
    pub fn has_other_teacher_than(&self, other: &Self) -> bool {
        let mut pairs = self.teacher.iter().zip(&other.teacher);
        pairs.any(|(own, others)| own.is_some() && others.is_some() && own != others)
    }
}

/// The journal stores a list of these as JSON.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredStage {
    pub(crate) after_step: u64,
    pub(crate) config: String,
    pub(crate) digests: StageDigests,
    #[serde(default)]
    pub(crate) is_reloaded: bool,
    /// Only the last stage has these.
    pub(crate) choices: Option<Choices>,
}

/// The stages are ordered by step, and the first one starts the run.
#[derive(Clone, Debug, Default)]
pub struct SettingsHistory {
    stages: Vec<Stage>,
    /// These are the choices of the last start.
    pub choices: Choices,
}

impl SettingsHistory {
    /// Reads the history of the run in `run_dir`.
    pub fn read(journal: &JournalReader, run_dir: &Path) -> Result<Self, JournalError> {
        let mut history = Self::default();
        for stage in upgrade::settings::stages(journal, run_dir)? {
            let config = RunConfig::from_toml(&stage.config);
            history.stages.push(Stage {
                after_step: stage.after_step,
                config: config.map_err(|error| JournalError::Other(error.to_string()))?,
                digests: stage.digests,
                is_reloaded: stage.is_reloaded,
            });
            history.choices = stage.choices.unwrap_or_default();
        }
        Ok(history)
    }

    pub fn stages(&self) -> &[Stage] {
        &self.stages
    }

    /// Returns the config that the run last started with, including later updates.
    pub fn latest(&self) -> Option<&RunConfig> {
        self.stages.last().map(|stage| &stage.config)
    }

    pub fn into_latest(mut self) -> Option<Settings> {
        Some(Settings {
            config: self.stages.pop()?.config,
            choices: self.choices,
        })
    }

    /// Returns the stage of `step`. Steps count from 1, and step 0 is in the first stage.
    pub fn stage_of(&self, step: u64) -> Option<&Stage> {
        let mut stages = self.stages.iter();
        stages.rfind(|stage| stage.after_step < step.max(1))
    }

    pub fn config_of(&self, step: u64) -> Option<&RunConfig> {
        self.stage_of(step).map(|stage| &stage.config)
    }

    /// Returns the steps of earlier stages whose adapters those stages have kept with `run.keep_every`.
    pub fn earlier_kept_steps(&self) -> Vec<u64> {
        let mut kept = Vec::new();
        for [stage, next] in self.stages.array_windows() {
            let every = stage.config.run.keep_every;
            // Step 0 is in the first stage.
            let first = stage.after_step + u64::from(stage.after_step > 0);
            if every > 0 {
                kept.extend((first..=next.after_step).filter(|step| step.is_multiple_of(every)));
            }
        }
        kept
    }

    /// Makes `next` apply to all steps after its `after_step`.
    pub fn continue_with(&mut self, mut next: Stage) {
        // The learner may have an unrecorded step with the settings that are replaced here. A new stage
        // tells it to discard that step, even if it returns to the settings from before.
        let mut stages = self.stages.iter();
        let replaced = stages.find(|stage| stage.after_step == next.after_step);
        next.is_reloaded |= replaced.is_some_and(|stage| stage.is_reloaded);
        let needs_own_stage = replaced.is_some() || next.is_reloaded;
        self.stages
            .retain(|stage| stage.after_step < next.after_step);
        match self.stages.last() {
            Some(last)
                if !needs_own_stage
                    && last.config == next.config
                    && last.digests == next.digests =>
            {
                return;
            }
            Some(_) => {}
            None => next.after_step = 0,
        }
        self.stages.push(next);
    }

    pub fn journal_write(&self) -> JournalWrite {
        JournalWrite::SettingsHistory(self.to_json())
    }

    /// Like [`Self::journal_write`], but a resume then also expects the latest learning rates.
    pub fn update_write(&self) -> JournalWrite {
        JournalWrite::UpdatedSettings {
            history: self.to_json(),
            fingerprint: self.latest().map(fingerprint).unwrap_or_default(),
        }
    }

    fn to_json(&self) -> String {
        let stored = self.stages.iter().map(|stage| StoredStage {
            after_step: stage.after_step,
            config: stage.config.to_toml(),
            digests: stage.digests.clone(),
            is_reloaded: stage.is_reloaded,
            choices: None,
        });
        let mut stored = Vec::from_iter(stored);
        if let Some(last) = stored.last_mut() {
            last.choices = Some(self.choices.clone());
        }
        serde_json::json!(stored).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_has_the_config_that_it_was_trained_with() {
        let stage = |after_step, lr: u32| {
            let text = format!("run.name = 't'\nmodel.source = 'hf:a/b'\nlearner.lr = 0.{lr}");
            Stage {
                after_step,
                config: RunConfig::from_toml(&text).unwrap(),
                digests: StageDigests::default(),
                is_reloaded: false,
            }
        };
        let rates = |history: &SettingsHistory| {
            [0, 1, 2, 3, 4, 5].map(|step| history.config_of(step).unwrap().learner.lr.unwrap())
        };
        let mut history = SettingsHistory::default();
        history.continue_with(stage(0, 1));
        history.continue_with(stage(1, 1));
        history.continue_with(stage(2, 2));
        history.continue_with(stage(4, 3));
        assert_eq!(history.stages().len(), 3);
        assert_eq!(rates(&history), [0.1, 0.1, 0.1, 0.2, 0.2, 0.3]);

        // A fork from an earlier step forgets what came after that step.
        history.continue_with(stage(3, 4));
        assert_eq!(rates(&history), [0.1, 0.1, 0.1, 0.2, 0.4, 0.4]);
    }
}
