//! Changes the keys that are declared `live`, while a run goes on. The result is the config that a fork
//! with the same overrides would get.
//!
//! `values` lets such an update outlast the run's next start.

mod values;

use std::path::Path;

use tina_config_schema::{ConfigReader, KeyError};

pub(crate) use self::values::LiveValues;
use crate::{
    Choices, ConfigError, Mutability, RunConfig, SettingOrigin, Settings, change_rule, check,
    files::ConfigFiles, invalid_config, value_at,
};

const UNSET: &str = "{unset=true}";

#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    #[error("expected --set KEY=VALUE, where KEY is one of {}", live_keys().join(", "))]
    NoAssignment,
    #[error("{key:?} isn't a key that a running job can change; those are {}", live_keys().join(", "))]
    UnknownKey { key: String },
    #[error("{key} can't change in a running job. {}", remedy(*.allowed))]
    NotLive { key: String, allowed: Mutability },
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error("learner.lr needs a value, such as 1e-5")]
    NoLearningRate,
    #[error("{key} would have no effect, because {reason}")]
    NoEffect {
        key: &'static str,
        reason: &'static str,
    },
    #[error(
        "run.steps: this run has only SFT steps, whose examples were chosen at its start. Stop it, and \
         resume it with the new run.steps and sft.steps"
    )]
    LengthOfSft,
    #[error(
        "run.steps: step {step} is done or being trained, so set at least that. To go back, fork the run \
         with `tina up CONFIG --from RUN@STEP`"
    )]
    TooFewSteps { step: u64 },
}

fn remedy(allowed: Mutability) -> &'static str {
    match allowed {
        Mutability::Never => "Start a new run with the new value",
        Mutability::Fork => "Fork the run: `tina up CONFIG --from RUN` with this --set",
        Mutability::Resume
        | Mutability::Bookkeeping
        | Mutability::EachStart
        | Mutability::Operational => {
            "Stop the run, and continue it: `tina up CONFIG --resume` with this --set"
        }
    }
}

/// Returns the dotted paths of the keys that may change in a running job.
pub fn live_keys() -> Vec<String> {
    let live = RunConfig::schema().iter().filter(|(_, key)| key.is_live);
    live.map(|(section, key)| format!("{section}.{}", key.name))
        .collect()
}

impl Settings {
    /// Returns the settings for the steps after `step`. Each of `sets` has the form `KEY=VALUE`.
    pub fn updated(&self, sets: &[String], step: u64) -> Result<Self, UpdateError> {
        if sets.is_empty() {
            return Err(UpdateError::NoAssignment);
        }
        let keys: Vec<String> = sets
            .iter()
            .map(|set| live_key(set))
            .collect::<Result<_, _>>()?;

        let mut config = with_overrides(&self.config.to_toml(), sets)?;
        config
            .working_folder
            .clone_from(&self.config.working_folder);
        let mut choices = self.choices.clone();
        choices.record_update(&keys, &config)?;
        if config.run.steps != self.config.run.steps {
            check_length(&self.config, &config, step)?;
            derive_schedule(&mut config, &choices);
        }
        if config.learner.lr.is_none() {
            return Err(UpdateError::NoLearningRate);
        }
        // A derived rate of SFT gives way to a chosen `learner.lr`, unless SFT is over.
        let has_sft_left = config.stage(step + 1).is_supervised();
        if has_sft_left
            && config.learner.lr != self.config.learner.lr
            && !choices.contains("sft.lr")
        {
            config.sft.lr = None;
        }

        check_combination(&self.config, &config)?;
        check_effect(&self.config, &config, step)?;
        Ok(Self { config, choices })
    }
}

impl Choices {
    /// Makes the values that `config` has for `keys` the user's choices.
    fn record_update(&mut self, keys: &[String], config: &RunConfig) -> Result<(), ConfigError> {
        let table = config.to_table();
        for key in keys {
            let Some(value) = value_at(&table, key) else {
                self.origins.remove(key);
                self.live.update(key, UNSET);
                continue;
            };
            self.live.update(key, &value.to_string());

            let section = key.split('.').next().unwrap_or(key);
            for path in [section, key] {
                if self.origin(path) != SettingOrigin::File {
                    self.origins
                        .insert(path.to_owned(), SettingOrigin::Override);
                }
            }
        }
        if keys.iter().any(|key| key == "run.steps") {
            self.origins.remove("data.epochs");
        }

        self.given = with_overrides(&self.given, &self.live.overrides())?.to_toml();
        Ok(())
    }

    /// Lists what `tina control update` has set, as `key = value`.
    pub fn updates(&self) -> Vec<String> {
        let updates = self.live.updated.iter();
        updates
            .map(|(key, value)| format!("{key} = {value}"))
            .collect()
    }
}

/// Returns the key of an override. No live key holds text, so none can name a path, a command or a URL.
fn live_key(set: &str) -> Result<String, UpdateError> {
    let (key, _) = set.split_once('=').ok_or(UpdateError::NoAssignment)?;
    let key = key.trim().to_owned();
    if live_keys().contains(&key) {
        return Ok(key);
    }

    let allowed = match change_rule(&key) {
        Some(rule) => rule.allowed,
        None if key == "reward" => Mutability::Fork,
        None => return Err(UpdateError::UnknownKey { key }),
    };
    Err(UpdateError::NotLive { key, allowed })
}

/// `text` is the result of [`RunConfig::to_toml`]. No file is opened.
fn with_overrides(text: &str, sets: &[String]) -> Result<RunConfig, ConfigError> {
    let files = ConfigFiles::from_text(text, "the run's config", Path::new(""));
    let root = files.parse(0);
    let mut root = root.map_err(|error| invalid_config(vec![error], &files, sets))?;
    let mut reader = RunConfig::reader();
    match RunConfig::read_all(&mut root, sets, &mut reader) {
        Some(config) if reader.errors.is_empty() => Ok(config),
        _ => Err(invalid_config(reader.errors, &files, sets)),
    }
}

fn check_length(was: &RunConfig, is: &RunConfig, step: u64) -> Result<(), UpdateError> {
    if is.run.steps < step {
        return Err(UpdateError::TooFewSteps { step });
    }
    if was.is_sft_only() {
        return Err(UpdateError::LengthOfSft);
    }
    Ok(())
}

fn derive_schedule(config: &mut RunConfig, choices: &Choices) {
    if !choices.contains("learner.schedule_steps") {
        config.learner.schedule_steps = None;
    }
    if !choices.contains("learner.warmup_steps") {
        config.learner.warmup_steps = None;
    }
    config.fill_schedule();
}

/// The checks are made for a config as it is written. Derived values may fail some, which is no news.
fn check_combination(was: &RunConfig, is: &RunConfig) -> Result<(), ConfigError> {
    let known = errors_of(was);
    let mut errors = errors_of(is);
    errors.retain(|error| !known.contains(error));
    if errors.is_empty() {
        return Ok(());
    }

    let line = |error: &KeyError| format!("{}: {}", error.key, error.message);
    Err(ConfigError::Invalid(errors.iter().map(line).collect()))
}

fn errors_of(config: &RunConfig) -> Vec<KeyError> {
    let mut reader: ConfigReader = RunConfig::reader();
    check::check(config, &mut reader);
    reader.errors
}

fn check_effect(was: &RunConfig, is: &RunConfig, step: u64) -> Result<(), UpdateError> {
    let no_effect = |key, reason| Err(UpdateError::NoEffect { key, reason });
    if is.learner.lr != was.learner.lr {
        if step >= is.run.steps {
            return no_effect("learner.lr", "no step is left; raise run.steps too");
        }
        if is.run.steps <= is.schedule_start() && is.sft.lr.is_some() {
            return no_effect("learner.lr", "all steps are SFT steps; set sft.lr");
        }
    }
    if is.sft.lr != was.sft.lr && is.stage(step + 1).is_rl() {
        return no_effect("sft.lr", "no SFT step is left; set learner.lr");
    }
    if is.eval.every != was.eval.every && is.eval_examples() == 0 && is.eval.suites.is_empty() {
        return no_effect("eval.every", "the run has no held-out examples");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
