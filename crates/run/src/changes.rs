//! Lists where a run's learning rate, length, evaluation interval, limits or reward programs changed,
//! whether by `tina control` or by a resume. Curves are marked at these steps.

use std::path::Path;

use tina_config::SettingChange;
use tina_proto::v1::RunChange;

use crate::{
    fork::ForkPoint,
    journal::{JournalError, JournalReader},
    settings_history::{SettingsHistory, Stage},
};

/// Reads the changes of the run in `run_dir`, oldest first.
pub fn read(journal: &JournalReader, run_dir: &Path) -> Result<Vec<RunChange>, JournalError> {
    // An evaluation, for example, records no history.
    if journal.settings_history()?.is_none() {
        return Ok(Vec::new());
    }
    let history = SettingsHistory::read(journal, run_dir)?;
    Ok(list(&history, &journal.forks()?))
}

/// What a fork has changed is left out, because the fork has a mark of its own.
pub fn list(history: &SettingsHistory, forks: &[ForkPoint]) -> Vec<RunChange> {
    let stages = history.stages();
    let mut all = Vec::new();
    for (was, is) in stages.iter().zip(stages.iter().skip(1)) {
        let fork = forks.iter().find(|fork| fork.step == is.after_step);
        let mut settings = SettingChange::live_between(&was.config, &is.config);
        if fork.is_some() {
            // A fork is listed only with the changes that can affect its results.
            settings.retain(|change| change.rule().may_affect_results());
        }

        let mut changes: Vec<String> = settings.iter().map(ToString::to_string).collect();
        changes.extend(program_changes(was, is));
        if let Some(fork) = fork {
            changes.retain(|change| !fork.changes.contains(change));
        }
        if !changes.is_empty() {
            let step = is.after_step;
            all.push(RunChange { step, changes });
        }
    }
    all
}

fn program_changes(was: &Stage, is: &Stage) -> Vec<String> {
    let files = is.digests.programs.changed_since(&was.digests.programs);
    let mut changes = Vec::from_iter(files.iter().map(|file| format!("{file}: changed")));

    // The user may have edited a data file that a program reads.
    if changes.is_empty() && is.is_reloaded {
        changes.push("the programs: reloaded".to_owned());
    }
    changes
}
