//! What may be shown of a run outside the user's machine: in a report, on a model card or in a
//! tracker. [`tina_config::RunConfig::public_keys`] has the settings.
//!
//! Text that a reward, an environment or a failing process has written is never shown, because an
//! exception may quote anything.

use std::path::Path;

use serde_json::{Value, json};
use tina_config::public_location;
use tina_metrics::StepRecord;
use tina_proto::v1::RunChange;

use crate::{
    EndReason, StopCause,
    changes::{self, Change},
    fork::ForkPoint,
    journal::{JournalError, JournalReader},
    messages,
};

pub fn end(reason: &EndReason) -> EndReason {
    let pointer = || format!("the reason is in its {}", messages::ERROR_FILE);
    match reason {
        EndReason::Failed(_) => EndReason::Failed(pointer()),
        EndReason::NoSignal(_) => EndReason::NoSignal(pointer()),
        EndReason::Stopped(StopCause::Operator(_)) => EndReason::Stopped(StopCause::Operator(None)),
        EndReason::Finished
        | EndReason::Patience
        | EndReason::Solved
        | EndReason::StopAfter
        | EndReason::TimeLimit
        | EndReason::CostLimit
        | EndReason::Stopped(_)
        | EndReason::Killed => reason.clone(),
    }
}

/// Returns the note that stands in place of a run's warnings.
pub fn warnings_note() -> String {
    format!(
        "The run had warnings, which are in its {}.",
        messages::WARNINGS_FILE
    )
}

pub fn step(mut record: StepRecord) -> StepRecord {
    for reward in &mut record.rewards {
        reward.unscored_reason.clear();
    }
    record
}

pub fn fork(point: ForkPoint) -> Value {
    json!({
        "parent": point.parent,
        "parent_id": point.parent_id,
        "step": point.step,
        "changes": Vec::from_iter(point.changes.iter().map(describe)),
    })
}

/// Works like [`changes::read`], with only what may be shown of each change.
pub fn changes(journal: &JournalReader, run_dir: &Path) -> Result<Vec<RunChange>, JournalError> {
    changes::read_with(journal, run_dir, describe)
}

fn describe(change: &Change) -> String {
    let shown = match change {
        Change::Setting(setting) => {
            let setting = setting.public();
            if setting.was == setting.is {
                Change::Content(setting.key)
            } else {
                Change::Setting(setting)
            }
        }
        Change::Content(input) => Change::Content(public_location(input).to_owned()),
        Change::Reloaded => Change::Reloaded,
    };
    shown.to_string()
}

#[cfg(test)]
mod tests {
    use tina_config::SettingChange;

    use super::*;

    fn setting(key: &str, was: &str, is: &str) -> Change {
        let [key, was, is] = [key, was, is].map(str::to_owned);
        Change::Setting(SettingChange { key, was, is })
    }

    #[test]
    fn a_change_shows_only_public_values() {
        for (change, shown) in [
            (
                setting("learner.lr", "0.01", "0.001"),
                "learner.lr: was 0.01, is 0.001",
            ),
            (
                setting("reward.0.kwargs", "{ key = 'a' }", "{ key = 'b' }"),
                "reward.0.kwargs: changed",
            ),
            (
                setting("teacher.url", "unset", "'http://a'"),
                "teacher.url: was unset, is \"(omitted)\"",
            ),
            (
                setting("reward.0.command", "['a", "damaged"),
                "reward.0.command: changed",
            ),
            (
                Change::Content("/home/me/a.py (reward.0.path)".to_owned()),
                "a.py (reward.0.path): changed",
            ),
            (Change::Reloaded, "the programs: reloaded"),
        ] {
            assert_eq!(describe(&change), shown);
        }
    }
}
