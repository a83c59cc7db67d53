//! Upgrades the history of a run's settings, or supplies it if the run recorded none.

use std::{fs, path::Path};

use serde::Deserialize;
use tina_config::{Choices, RunConfig, value_at};
use toml::{Table, Value};

use super::{choices, config, names::rename_path, test_script::DECIDING_KEYS};
use crate::{
    folder::CONFIG_FILE,
    journal::{JournalError, JournalReader, UNSET},
    settings_history::{StageDigests, StoredStage},
};

/// A stage, with what earlier releases recorded in place of its choices.
#[derive(Default, Deserialize)]
struct RecordedStage {
    #[serde(flatten)]
    stage: StoredStage,
    #[serde(default)]
    keys_in_files: Vec<String>,
    #[serde(default)]
    derived_rates: Vec<String>,
}

/// Reads the stages of the run in `run_dir`. The last one has choices, unless its config is invalid.
pub(crate) fn stages(
    journal: &JournalReader,
    run_dir: &Path,
) -> Result<Vec<StoredStage>, JournalError> {
    let mut recorded: Vec<RecordedStage> = match journal.settings_history()? {
        Some(json) => serde_json::from_str(&json).map_err(|error| journal.damaged(error))?,
        None => Vec::from_iter(unrecorded_stage(journal, run_dir)?),
    };
    for RecordedStage { stage, .. } in &mut recorded {
        if let Some(upgraded) = config::whole(&stage.config, run_dir) {
            stage.config = upgraded;
        }
        if let Some(choices) = &mut stage.choices {
            upgrade_choices(choices, run_dir);
        }
    }

    if let Some(last) = recorded.last_mut()
        && last.stage.choices.is_none()
        && let Ok(config) = RunConfig::from_toml(&last.stage.config)
    {
        last.stage.choices = Some(choices::infer(
            &config,
            &last.keys_in_files,
            &last.derived_rates,
        ));
    }
    Ok(recorded.into_iter().map(|one| one.stage).collect())
}

fn upgrade_choices(choices: &mut Choices, run_dir: &Path) {
    let Some(given) = config::text(&choices.given, run_dir) else {
        return;
    };
    let values: Table = given.parse().unwrap_or_default();
    choices.given = given;

    for (stored, origin) in std::mem::take(&mut choices.origins) {
        let path = rename_path(&stored);
        // The reward `code` has replaced a command that is gone.
        if let Some(reward) = path.strip_suffix(".command")
            && reward.starts_with("reward.")
            && value_at(&values, &path).is_none()
        {
            let keys = DECIDING_KEYS.map(|key| (format!("{reward}.{key}"), origin));
            choices.origins.extend(keys);
        }
        choices.origins.insert(path, origin);
    }
}

/// Gives all steps the config that the run last started with.
/// Returns `None` if the run ended before it had stored its config.
fn unrecorded_stage(
    journal: &JournalReader,
    run_dir: &Path,
) -> Result<Option<RecordedStage>, JournalError> {
    let file = match fs::read_to_string(run_dir.join(CONFIG_FILE)) {
        Ok(file) => config::text(&file, run_dir).unwrap_or(file),
        Err(_) if journal.steps(0)?.is_empty() => return Ok(None),
        Err(_) => "run.name = 'unknown'".to_owned(),
    };
    let stage = StoredStage {
        // The user may have edited or deleted the file, so the journal decides what it knows.
        config: with_fingerprint(&file, &journal.config()?),
        digests: StageDigests {
            dataset: journal.dataset_digest()?,
            ..StageDigests::default()
        },
        ..StoredStage::default()
    };
    Ok(Some(RecordedStage {
        stage,
        ..RecordedStage::default()
    }))
}

/// Returns `text` with the values of `fingerprint`, which has only some of its keys.
fn with_fingerprint(text: &str, fingerprint: &str) -> String {
    let (Ok(mut merged), Ok(fingerprint)) = (text.parse::<Table>(), fingerprint.parse()) else {
        return text.to_owned();
    };
    overlay(&mut merged, fingerprint);
    merged.remove(UNSET);
    config::pin_former_behaviour(&mut merged);
    merged.to_string()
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
    fn choices_that_were_recorded_under_former_names_still_count() {
        let json =
            r#"{"given": "warmup.ramp_steps = 2", "origins": {"sft.ramp_steps": "override"}}"#;
        let mut choices: Choices = serde_json::from_str(json).unwrap();
        upgrade_choices(&mut choices, Path::new("/"));
        assert!(choices.contains("sft.warmup_steps"));
        assert!(choices.given.contains("warmup_steps = 2"));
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
