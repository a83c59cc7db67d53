//! Reads a running job's config files again, to find edits that a reload wouldn't apply.

use std::path::PathBuf;

use crate::{ConfigError, ConfigPath, Rewrite, RunConfig, SettingChange, Settings, Start};

/// Keys with these prefixes say how completions are scored, and how scores become advantages.
const SCORING_KEYS: [&str; 4] = [
    "reward.",
    "environment.",
    "eval.reward",
    "algorithm.advantage",
];

/// The file and the overrides that a run was started with.
#[derive(Clone, Debug)]
pub struct ConfigSource {
    pub path: PathBuf,
    rewrite: Rewrite,
    sets: Vec<String>,
    /// A resumed run or a fork may have inherited keys that its file lacks.
    started_with: Settings,
    at_start: RunConfig,
}

impl ConfigSource {
    /// Returns `None` if the config can't be read twice, as from a pipe.
    pub fn new(config: ConfigPath<'_>, sets: &[String], started_with: &Settings) -> Option<Self> {
        if !config.path.is_file() {
            return None;
        }
        Some(Self {
            path: config.path.to_owned(),
            rewrite: config.rewrite,
            sets: sets.to_vec(),
            started_with: started_with.clone(),
            at_start: read(config, sets, started_with).ok()?,
        })
    }

    /// Lists what has been edited since the start in the keys that decide scores. This function blocks.
    pub fn scoring_edits(&self) -> Result<Vec<SettingChange>, ConfigError> {
        if !self.path.exists() {
            return Ok(Vec::new());
        }
        let config = ConfigPath {
            path: &self.path,
            rewrite: self.rewrite,
        };
        let now = read(config, &self.sets, &self.started_with)?;
        Ok(SettingChange::of_scoring(&self.at_start, &now))
    }
}

/// As in a fork, a key that is removed from the file gets its default.
fn read(
    config: ConfigPath<'_>,
    sets: &[String],
    parent: &Settings,
) -> Result<RunConfig, ConfigError> {
    let start = Start::Fork { parent, step: 0 };
    Ok(Settings::resolve(config, None, sets, start, |_, _| ())?.config)
}

impl SettingChange {
    /// Lists the changes of the keys that decide scores and advantages.
    pub fn of_scoring(was: &RunConfig, is: &RunConfig) -> Vec<Self> {
        let mut changes = Self::between(was, is);
        changes.retain(|change| SCORING_KEYS.iter().any(|key| change.key.starts_with(key)));
        changes
    }
}
