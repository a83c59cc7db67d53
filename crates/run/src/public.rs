//! What may be shown of a run outside the user's machine: in a report, on a model card or in a
//! tracker. [`tina_config::RunConfig::public_keys`] has the settings.
//!
//! Text that a reward, an environment or a failing process has written is never shown, because an
//! exception may quote anything.

use tina_config::{SettingChange, public_location};
use tina_metrics::StepRecord;
use tina_proto::v1::RunChange;

use crate::{EndReason, StopCause, fork::ForkPoint, messages};

/// How a change of an input's content ends. The text before it names the input.
const CONTENT_CHANGES: [&str; 2] = [": changed", ": reloaded"];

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

pub fn fork(point: ForkPoint) -> ForkPoint {
    ForkPoint {
        changes: changes(&point.changes),
        ..point
    }
}

pub fn run_change(change: RunChange) -> RunChange {
    RunChange {
        step: change.step,
        changes: changes(&change.changes),
    }
}

fn changes(texts: &[String]) -> Vec<String> {
    Vec::from_iter(texts.iter().map(|text| change(text)))
}

fn change(text: &str) -> String {
    if let Some(change) = SettingChange::from_text(text) {
        let shown = change.public();
        if shown.was == shown.is {
            return format!("{}: changed", shown.key);
        }
        return shown.to_string();
    }

    let (input, _) = text.split_once(": ").unwrap_or_default();
    let mut endings = CONTENT_CHANGES.into_iter();
    let ending = endings.find(|ending| text.ends_with(ending));
    format!(
        "{}{}",
        public_location(input),
        ending.unwrap_or(CONTENT_CHANGES[0])
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_shows_only_public_values() {
        for (stored, shown) in [
            (
                "learner.lr: was 0.01, is 0.001",
                "learner.lr: was 0.01, is 0.001",
            ),
            (
                "reward.0.kwargs: was { key = \"a\" }, is { key = \"b\" }",
                "reward.0.kwargs: changed",
            ),
            (
                "teacher.url: was unset, is \"http://a\"",
                "teacher.url: was unset, is \"(omitted)\"",
            ),
            (
                "reward.0.command: was [\"a, is damaged",
                "reward.0.command: changed",
            ),
            (
                "a.py (reward.0.path): changed",
                "a.py (reward.0.path): changed",
            ),
            ("the programs: reloaded", "the programs: reloaded"),
        ] {
            assert_eq!(change(stored), shown);
        }
    }
}
