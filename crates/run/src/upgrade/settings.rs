//! Supplies the settings history of a run that recorded none, or one without its choices.

use std::{fs, path::Path};

use serde::Deserialize;
use tina_config::{Choices, RunConfig, Spelling};
use toml::{Table, Value};

use crate::{
    folder::CONFIG_FILE,
    journal::{JournalError, JournalReader, UNSET},
    settings_history::{StageDigests, StoredStage},
};

/// What a stored stage had in place of its choices.
#[derive(Default, Deserialize)]
pub(crate) struct PartialChoices {
    #[serde(default)]
    keys_in_files: Vec<String>,
    #[serde(default)]
    derived_rates: Vec<String>,
}

impl PartialChoices {
    pub(crate) fn complete(&self, config: &RunConfig) -> Choices {
        Choices::infer(config, &self.keys_in_files, &self.derived_rates)
    }
}

/// Gives all steps the config that the run last started with.
/// Returns `None` if the run ended before it had stored its config.
pub(crate) fn unrecorded_stage(
    journal: &JournalReader,
    run_dir: &Path,
) -> Result<Option<StoredStage>, JournalError> {
    let file = match fs::read_to_string(run_dir.join(CONFIG_FILE)) {
        Ok(file) => file,
        Err(_) if journal.steps(0)?.is_empty() => return Ok(None),
        Err(_) => "run.name = 'unknown'".to_owned(),
    };
    Ok(Some(StoredStage {
        // The user may have edited or deleted the file, so the journal decides what it knows.
        config: with_fingerprint(&file, &journal.config()?),
        digests: StageDigests {
            dataset: journal.dataset_digest()?,
            ..StageDigests::default()
        },
        ..StoredStage::default()
    }))
}

/// Returns `config` with the values of `fingerprint`, which has only some of its keys.
fn with_fingerprint(config: &str, fingerprint: &str) -> String {
    match (config.parse::<Table>(), fingerprint.parse::<Table>()) {
        (Ok(config), Ok(fingerprint)) => {
            // A fingerprint has the older names of keys, and a config must not have both.
            let mut config = Spelling::Stored.table(config);
            overlay(&mut config, fingerprint);
            config.remove(UNSET);
            config.to_string()
        }
        _ => config.to_owned(),
    }
}

fn kinds(rewards: &[Value]) -> Vec<Option<&Value>> {
    rewards.iter().map(|reward| reward.get("kind")).collect()
}

fn overlay(base: &mut Table, top: Table) {
    for (key, value) in top {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(section)), Value::Table(values)) => section.extend(values),
            // A fingerprint lacks some keys that a reward needs, such as a judge's URL.
            (Some(Value::Array(rewards)), Value::Array(recorded))
                if kinds(rewards) == kinds(&recorded) =>
            {
                for pair in rewards.iter_mut().zip(recorded) {
                    if let (Value::Table(reward), Value::Table(values)) = pair {
                        reward.extend(values);
                    }
                }
            }
            (_, value) => drop(base.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_overrides_the_documented_name_of_a_key() {
        let merged = with_fingerprint(
            "sft = {steps = 3, warmup_steps = 1}",
            "warmup.ramp_steps = 2",
        );
        assert_eq!(
            merged.parse::<Table>(),
            "warmup = {steps = 3, ramp_steps = 2}".parse()
        );
    }

    #[test]
    fn a_fingerprint_leaves_a_reward_the_keys_that_it_lacks() {
        let judge = |keys: &str| format!("reward = [{{kind = 'judge', {keys}}}]");
        let merged = with_fingerprint(&judge("url = 'u', weight = 2"), &judge("weight = 1"));
        assert_eq!(
            merged.parse::<Table>(),
            judge("url = 'u', weight = 1").parse()
        );
    }
}
