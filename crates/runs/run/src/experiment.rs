//! Tells whether runs with equal configs are the same experiment. A config only names its dataset, its model
//! and its programs, and says nothing about the settings of earlier steps.

use std::path::Path;

use tina_base::digest::Digest;
use tina_config::{RunConfig, SettingChange, public_location};
use tina_data::Preparation;

use crate::{
    changes::Change,
    folder::EXAMPLES_FILE,
    journal::{JournalError, JournalReader},
    settings_history::{SettingsHistory, Stage},
    upgrade::examples::open_copy,
};

pub const SEED_KEY: &str = "run.seed";
/// The resumable keys that begin like this don't change what a step learns.
const NOT_TRAINING: [&str; 6] = [
    "run.",
    "eval.",
    "cost.",
    "data.epochs",
    "sft.evaluate",
    "learner.max_logprob_mismatch",
];

/// What has gone into a run's steps, apart from its present config.
#[derive(Debug)]
pub struct Experiment {
    /// These are the first stage, and those that have changed how the run trains.
    stages: Vec<Stage>,
    /// Each entry is a step, and what a fork or a later stage has changed after it.
    history: Vec<(u64, Vec<Change>)>,
    preparation: Option<Preparation>,
    model_digest: Option<String>,
    /// This is only set with `lora.init_from`, because a new adapter depends on the seed.
    initial_adapter: Option<Digest>,
}

impl Experiment {
    pub fn read(journal: &JournalReader, run_dir: &Path) -> Result<Self, JournalError> {
        let mut history = Vec::new();
        for mut fork in journal.forks()? {
            fork.changes
                .retain(|change| !matches!(change, Change::Setting(one) if one.key == SEED_KEY));
            history.push((fork.step, fork.changes));
        }

        let settings = SettingsHistory::read(journal, run_dir)?;
        let mut stages = Vec::from_iter(settings.stages().first().cloned());
        for [was, is] in settings.stages().array_windows() {
            let changes = training_changes(was, is);
            if !changes.is_empty() {
                history.push((is.after_step, changes));
                stages.push(is.clone());
            }
        }

        let has_initial_adapter = |config: &RunConfig| config.lora.init_from.is_some();
        let mut initial_adapter = None;
        if settings.config_of(0).is_some_and(has_initial_adapter) {
            initial_adapter = journal.initial_digest()?;
        }
        let copy = open_copy(&run_dir.join(EXAMPLES_FILE));
        Ok(Self {
            stages,
            history,
            preparation: copy.ok().map(|copy| copy.preparation),
            model_digest: journal.model_digest()?,
            initial_adapter,
        })
    }

    /// Names what differs from another run with the same config. The seed may differ, and what either
    /// run hasn't recorded counts as equal.
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let mut found = Vec::new();
        if self.has_other_dataset(other) {
            found.push("the dataset".to_owned());
        }
        if are_known_and_unequal(self.model_digest.as_ref(), other.model_digest.as_ref()) {
            found.push("the base model's weights".to_owned());
        }
        if are_known_and_unequal(self.initial_adapter, other.initial_adapter) {
            found.push("the initial adapter".to_owned());
        }
        if self.history != other.history {
            found.push("its forks or changes".to_owned());
            return found;
        }

        for (own, theirs) in self.stages.iter().zip(&other.stages) {
            let files = own.digests.programs.changed_since(&theirs.digests.programs);
            let mut names = Vec::from_iter(files.into_iter().map(public_location));
            if own.digests.has_other_teacher_than(&theirs.digests) {
                names.push("the teacher");
            }
            names.retain(|name| !found.iter().any(|known| known == name));
            found.extend(names.into_iter().map(str::to_owned));
        }
        found
    }

    fn has_other_dataset(&self, other: &Self) -> bool {
        if let (Some(own), Some(theirs)) = (&self.preparation, &other.preparation) {
            return !own.has_files_of(theirs) || !theirs.has_files_of(own);
        }

        // The digest of the examples depends on their split, and so on the seed.
        let (Some(own), Some(theirs)) = (self.stages.first(), other.stages.first()) else {
            return false;
        };
        own.config.run.seed == theirs.config.run.seed
            && own.digests.dataset != theirs.digests.dataset
    }
}

/// A run that was stopped and extended is still the same experiment, so the keys for its length, its end and
/// its evaluations don't count.
fn training_changes(was: &Stage, is: &Stage) -> Vec<Change> {
    let mut settings = SettingChange::between(&was.config, &is.config);
    settings.retain(|change| {
        let key = change.key.as_str();
        let is_listed = NOT_TRAINING.iter().any(|start| key.starts_with(*start));
        let is_harmless = is_listed && change.rule().is_resumable();
        let follows_length = was.config.follows_length(key) && is.config.follows_length(key);
        !(key == SEED_KEY || is_harmless || follows_length)
    });

    let mut changes = Vec::from_iter(settings.into_iter().map(Change::Setting));
    changes.extend(crate::changes::program_changes(was, is));
    changes
}

fn are_known_and_unequal<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.is_some() && other.is_some() && one != other
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings_history::StageDigests;

    fn stage(line: &str) -> Stage {
        let text = format!("run.name = 't'\nmodel.source = 'hf:a/b'\n{line}");
        Stage {
            after_step: 0,
            config: RunConfig::from_toml(&text).unwrap(),
            digests: StageDigests::default(),
            is_reloaded: false,
        }
    }

    #[test]
    fn a_resumed_run_is_another_experiment_only_if_it_trains_differently() {
        for (line, is_other) in [
            ("run.steps = 200", false),
            ("eval.every = 7", false),
            ("algorithm.importance = 'token'", true),
            ("learner.warmup_steps = 3", true),
            ("learner.schedule_steps = 500", true),
        ] {
            let changes = training_changes(&stage(""), &stage(line));
            assert_eq!(!changes.is_empty(), is_other, "{line}");
        }
    }
}
