//! Lists where a run's learning rate, length, evaluation interval, limits or reward programs changed,
//! whether by `tina control` or by a resume. Curves are marked at these steps.

use std::{fmt, path::Path};

use serde::{Deserialize, Serialize};
use tina_config::SettingChange;
use tina_proto::v1::RunChange;

use crate::{
    fork::ForkPoint,
    journal::{JournalError, JournalReader},
    settings_history::{SettingsHistory, Stage},
};

/// One thing that a run, or its fork, does otherwise after some step. The journal stores this as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    Setting(#[serde(with = "StoredSetting")] SettingChange),
    /// The content of the input with this name has changed.
    Content(String),
    Reloaded,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "SettingChange")]
struct StoredSetting {
    key: String,
    was: String,
    is: String,
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting(change) => change.fmt(out),
            Self::Content(input) => write!(out, "{input}: changed"),
            Self::Reloaded => out.write_str("the programs: reloaded"),
        }
    }
}

/// Reads the changes of the run in `run_dir`, oldest first.
pub fn read(journal: &JournalReader, run_dir: &Path) -> Result<Vec<RunChange>, JournalError> {
    read_with(journal, run_dir, Change::to_string)
}

pub(crate) fn read_with(
    journal: &JournalReader,
    run_dir: &Path,
    describe: fn(&Change) -> String,
) -> Result<Vec<RunChange>, JournalError> {
    // An evaluation, for example, records no history.
    if journal.settings_history()?.is_none() {
        return Ok(Vec::new());
    }
    let history = SettingsHistory::read(journal, run_dir)?;
    Ok(list_with(&history, &journal.forks()?, describe))
}

/// What a fork has changed is left out, because the fork has a mark of its own.
pub fn list(history: &SettingsHistory, forks: &[ForkPoint]) -> Vec<RunChange> {
    list_with(history, forks, Change::to_string)
}

fn list_with(
    history: &SettingsHistory,
    forks: &[ForkPoint],
    describe: fn(&Change) -> String,
) -> Vec<RunChange> {
    let stages = history.stages();
    let mut all = Vec::new();
    for (was, is) in stages.iter().zip(stages.iter().skip(1)) {
        let fork = forks.iter().find(|fork| fork.step == is.after_step);
        let mut settings = SettingChange::live_between(&was.config, &is.config);
        if fork.is_some() {
            // A fork is listed only with the changes that can affect its results.
            settings.retain(|change| change.rule().may_affect_results());
        }

        let mut changes = Vec::from_iter(settings.into_iter().map(Change::Setting));
        changes.extend(program_changes(was, is));
        if let Some(fork) = fork {
            changes.retain(|change| !fork.changes.contains(change));
        }
        if !changes.is_empty() {
            all.push(RunChange {
                step: is.after_step,
                changes: changes.iter().map(describe).collect(),
            });
        }
    }
    all
}

pub(crate) fn program_changes(was: &Stage, is: &Stage) -> Vec<Change> {
    let files = is.digests.programs.changed_since(&was.digests.programs);
    let mut changes = Vec::from_iter(files.iter().map(|file| Change::Content(file.to_string())));

    // The user may have edited a data file that a program reads.
    if changes.is_empty() && is.is_reloaded {
        changes.push(Change::Reloaded);
    }
    changes
}
