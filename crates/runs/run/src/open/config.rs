//! Loads the config in a run's folder, which may have been moved or copied since it was written.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tina_base::RoundId;
use tina_config::{ConfigError, ConfigPath, ConfigReader, RunConfig};

use crate::{
    folder::{CONFIG_FILE, JOURNAL_FILE},
    upgrade, working_folder,
};

/// Parses a config, as [`RunConfig::parse`] does. `name` identifies the config in error messages,
/// and relative paths are resolved against `folder`.
pub fn parse_config(
    text: &str,
    name: &str,
    folder: &Path,
    sets: &[String],
) -> Result<RunConfig, ConfigError> {
    RunConfig::parse(text, name, folder, sets, check_config)
}

/// Parses the `config.toml` of the run in `run_dir`, as [`RunConfig::from_toml`] does.
pub fn parse_stored_config(text: &str, run_dir: &Path) -> Result<RunConfig, ConfigError> {
    let upgraded = upgrade::config::whole(text, run_dir);
    RunConfig::from_toml(upgraded.as_deref().unwrap_or(text))
}

/// Names a config that may be, or extend, one that a run has stored.
pub fn config_path(path: &Path) -> ConfigPath<'_> {
    ConfigPath {
        path,
        rewrite: upgrade::config::file,
    }
}

/// Adds the checks that depend on datasets and filters to those of `tina_config`.
pub fn check_config(config: &RunConfig, reader: &mut ConfigReader) {
    tina_data::check(config, reader);
    let algorithm = &config.algorithm;
    let most = u64::from(RoundId::GROUPS);
    if u64::from(algorithm.prompts_per_step) * (u64::from(algorithm.max_resamples) + 1) >= most {
        reader.error_at(
            "algorithm.max_resamples",
            format!("plus 1, times algorithm.prompts_per_step, must be less than {most}"),
        );
    }
}

/// Loads the config that the run in `run_dir` last started with, and applies overrides. Unlike
/// [`crate::open::Run::open`], this doesn't read the journal, which a run on another machine may be writing.
pub fn load_stored_config(run_dir: &Path, sets: &[String]) -> Result<RunConfig, ConfigError> {
    let path = run_dir.join(CONFIG_FILE);
    let stored = ConfigPath {
        path: &path,
        rewrite: |path, text| upgrade::config::text(text, &path.with_file_name(".")),
    };
    let config = RunConfig::load(stored, sets, check_config)?;
    Ok(with_own_programs(
        run_dir,
        located_in(run_dir, config, &[]),
        sets,
    ))
}

/// If `path` is the config in a run's folder, makes `config` name that folder. Otherwise resuming or
/// overwriting a copy would change the original. `sets` may still name another run.
pub fn follow_moved_run(path: &Path, config: RunConfig, sets: &[String]) -> RunConfig {
    match owning_run(path) {
        Some(run_dir) => with_own_programs(&run_dir, located_in(&run_dir, config, sets), sets),
        None => config,
    }
}

/// Returns the run's folder, if `path` is the config that a run has stored there.
pub fn owning_run(path: &Path) -> Option<PathBuf> {
    let is_stored = path.ends_with(CONFIG_FILE) && path.with_file_name(JOURNAL_FILE).exists();
    is_stored.then(|| path.with_file_name("."))
}

fn located_in(run_dir: &Path, mut config: RunConfig, sets: &[String]) -> RunConfig {
    if let Ok(run_dir) = run_dir.canonicalize()
        && let (Some(parent), Some(name)) = (run_dir.parent(), run_dir.file_name())
    {
        if !is_set(sets, "run.dir") {
            config.run.dir = parent.display().to_string();
        }
        if !is_set(sets, "run.name") {
            config.run.name = name.to_string_lossy().into_owned();
        }
    }
    config
}

fn with_own_programs(run_dir: &Path, mut config: RunConfig, sets: &[String]) -> RunConfig {
    if config.has_programs()
        && let Ok(text) = fs::read_to_string(run_dir.join(CONFIG_FILE))
        && let Ok(stored) = parse_stored_config(&text, run_dir)
        && let Some(folder) = working_folder::find(run_dir, &stored)
    {
        config.run_programs_in(folder, &stored, sets);
    }
    config
}

pub(crate) fn is_set(sets: &[String], key: &str) -> bool {
    let mut keys = sets.iter().filter_map(|set| set.split_once('='));
    keys.any(|(name, _)| name.trim() == key)
}

/// Converts `--model` to an override. A relative path starts from the current folder, not the run's.
pub(crate) fn model_override(source: &str) -> String {
    let here = std::path::absolute(source)
        .ok()
        .filter(|path| path.exists());
    let source = here.map_or(source.to_owned(), |path| path.display().to_string());
    format!("model.source={source:?}")
}
