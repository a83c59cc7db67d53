//! The config that each step of a run was trained with. It changes when a run is forked, or resumed
//! with another schedule, and a step can only be replayed with its own.

use std::{collections::BTreeSet, fs, path::Path};

use serde::{Deserialize, Serialize};
use tina_config::{KeysInFiles, RunConfig};
use toml::{Table, Value};

use crate::{
    folder::CONFIG_FILE,
    journal::{JournalError, JournalReader, JournalWrite},
};

/// A config that applies from the step after `after_step` on.
#[derive(Clone, Debug)]
pub struct Stage {
    pub after_step: u64,
    pub config: RunConfig,
    pub digests: StageDigests,
    /// Runs of earlier releases have none.
    pub keys_in_files: KeysInFiles,
    pub derived_rates: DerivedRates,
}

/// The learning rates that were derived from the model instead of being set by the user, by their
/// stored keys. Runs of earlier releases have none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DerivedRates(BTreeSet<String>);

impl DerivedRates {
    const RL: &str = "learner.lr";
    const SFT: &str = "warmup.lr";

    /// Finds the rates that `complete` has, and that the user's config `given` lacks.
    pub fn between(given: &RunConfig, complete: &RunConfig) -> Self {
        let mut keys = BTreeSet::new();
        if given.learner.lr.is_none() {
            keys.insert(Self::RL.to_owned());
        }
        if given.sft.lr.is_none() && complete.sft.lr.is_some() {
            keys.insert(Self::SFT.to_owned());
        }
        Self(keys)
    }

    /// Adds the rates that the last start of `history` derived, if `config` still has their values.
    pub fn add_unchanged(&mut self, history: &SettingsHistory, config: &RunConfig) {
        let Some(last) = history.stages.last() else {
            return;
        };
        if last.derived_rates.has_learner_lr() && last.config.learner.lr == config.learner.lr {
            self.0.insert(Self::RL.to_owned());
        }
        if last.derived_rates.has_sft_lr() && last.config.sft.lr == config.sft.lr {
            self.0.insert(Self::SFT.to_owned());
        }
    }

    pub fn keys(&self) -> &BTreeSet<String> {
        &self.0
    }

    pub fn has_sft_lr(&self) -> bool {
        self.0.contains(Self::SFT)
    }

    pub fn has_learner_lr(&self) -> bool {
        self.0.contains(Self::RL)
    }
}

/// The content of the inputs that a replay needs, and that the config only names by their location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageDigests {
    pub dataset: String,
    /// The digests of the teacher's model and adapter, as far as they are known.
    pub teacher: [Option<String>; 2],
}

impl StageDigests {
    pub fn has_other_teacher_than(&self, other: &Self) -> bool {
        let mut pairs = self.teacher.iter().zip(&other.teacher);
        pairs.any(|(own, others)| own.is_some() && others.is_some() && own != others)
    }
}

/// The journal stores a list of these as JSON.
#[derive(Serialize, Deserialize)]
struct StoredStage {
    after_step: u64,
    config: String,
    digests: StageDigests,
    keys_in_files: KeysInFiles,
    #[serde(default)]
    derived_rates: DerivedRates,
}

/// The stages are ordered by step, and the first one starts the run.
#[derive(Clone, Debug, Default)]
pub struct SettingsHistory {
    stages: Vec<Stage>,
}

impl SettingsHistory {
    /// Reads the history of the run in `run_dir`. Earlier releases recorded none, so all steps of their
    /// runs get the config that the run last started with.
    pub fn read(journal: &JournalReader, run_dir: &Path) -> Result<Self, JournalError> {
        let stored: Vec<StoredStage> = match journal.settings_history()? {
            Some(json) => serde_json::from_str(&json).map_err(|error| journal.damaged(error))?,
            None => match fs::read_to_string(run_dir.join(CONFIG_FILE)) {
                Ok(file) => vec![StoredStage {
                    after_step: 0,
                    // The user may have edited the file, so the journal decides what it knows.
                    config: with_fingerprint(&file, &journal.config()?),
                    digests: StageDigests {
                        dataset: journal.dataset_digest()?,
                        ..StageDigests::default()
                    },
                    keys_in_files: KeysInFiles::new(),
                    derived_rates: DerivedRates::default(),
                }],
                Err(_) => Vec::new(),
            },
        };

        let mut stages = Vec::new();
        for stage in stored {
            let config = RunConfig::from_toml(&stage.config);
            stages.push(Stage {
                after_step: stage.after_step,
                config: config.map_err(|error| JournalError::Other(error.to_string()))?,
                digests: stage.digests,
                keys_in_files: stage.keys_in_files,
                derived_rates: stage.derived_rates,
            });
        }
        Ok(Self { stages })
    }

    pub fn stages(&self) -> &[Stage] {
        &self.stages
    }

    /// Returns the config that the run last started with.
    pub fn latest(&self) -> Option<&RunConfig> {
        self.stages.last().map(|stage| &stage.config)
    }

    /// Returns the keys that the config files of the last start set.
    pub fn keys_in_files(&self) -> KeysInFiles {
        let last = self.stages.last();
        last.map(|stage| stage.keys_in_files.clone())
            .unwrap_or_default()
    }

    /// Returns the learning rates of the last start that the user didn't set.
    pub fn derived_rates(&self) -> DerivedRates {
        let last = self.stages.last();
        last.map(|stage| stage.derived_rates.clone())
            .unwrap_or_default()
    }

    /// Returns the stage of `step`. Steps count from 1, and step 0 is in the first stage.
    pub fn stage_of(&self, step: u64) -> Option<&Stage> {
        let mut stages = self.stages.iter();
        stages.rfind(|stage| stage.after_step < step.max(1))
    }

    pub fn config_of(&self, step: u64) -> Option<&RunConfig> {
        self.stage_of(step).map(|stage| &stage.config)
    }

    /// Makes `next` apply to all steps after its `after_step`.
    pub fn continue_with(&mut self, mut next: Stage) {
        self.stages
            .retain(|stage| stage.after_step < next.after_step);
        match self.stages.last() {
            Some(last) if last.config == next.config && last.digests == next.digests => return,
            Some(_) => {}
            None => next.after_step = 0,
        }
        self.stages.push(next);
    }

    pub fn journal_write(&self) -> JournalWrite {
        let stored = self.stages.iter().map(|stage| StoredStage {
            after_step: stage.after_step,
            config: stage.config.to_toml(),
            digests: stage.digests.clone(),
            keys_in_files: stage.keys_in_files.clone(),
            derived_rates: stage.derived_rates.clone(),
        });
        JournalWrite::SettingsHistory(serde_json::json!(Vec::from_iter(stored)).to_string())
    }
}

/// Returns `config` with the values of `fingerprint`, which has only some of its keys.
fn with_fingerprint(config: &str, fingerprint: &str) -> String {
    match (config.parse::<Table>(), fingerprint.parse::<Table>()) {
        (Ok(mut config), Ok(fingerprint)) => {
            overlay(&mut config, fingerprint);
            config.to_string()
        }
        _ => config.to_owned(),
    }
}

fn overlay(base: &mut Table, top: Table) {
    for (key, value) in top {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(section)), Value::Table(values)) => section.extend(values),
            (_, value) => drop(base.insert(key, value)),
        }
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
                keys_in_files: KeysInFiles::new(),
                derived_rates: DerivedRates::default(),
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
