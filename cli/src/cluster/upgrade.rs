//! Fills in the fields that the coordinators of earlier releases don't send. Every status passes
//! through here when it is received, so no command needs to know that they can be missing.

use tina_proto::v1::{Phase, RunStatus, WorkerState};
use tina_run::{EndReason, StopCause};
use tonic::{Code, Status};

/// Whether the coordinator is too old to have the method that was called. Its access check answers
/// before gRPC can, because no role may call a method that the check doesn't list.
pub(crate) fn is_unknown_method(status: &Status) -> bool {
    let is_unlisted = status.code() == Code::PermissionDenied
        && status.message().contains("no role may call this method");
    is_unlisted || status.code() == Code::Unimplemented
}

pub(crate) fn upgrade_status(mut status: RunStatus) -> RunStatus {
    tina_run::upgrade_records(&mut status);

    for worker in &mut status.workers {
        if worker.state_code() == WorkerState::Unspecified {
            worker.set_state_code(state_from_text(&worker.state));
        }
    }

    // A note keeps its words while its figures change, so the words identify its cause.
    for note in status.notes.iter().skip(status.note_causes.len()) {
        status.note_causes.push(note.replace(char::is_numeric, ""));
    }

    if status.end.is_none() {
        status.end = end_from_phase(&status).map(|reason| reason.to_wire());
    }
    status
}

fn state_from_text(text: &str) -> WorkerState {
    let mut states = WorkerState::ALL.into_iter();
    let named = states.find(|state| text.starts_with(state.name()));
    named.unwrap_or_default()
}

fn end_from_phase(status: &RunStatus) -> Option<EndReason> {
    match status.phase() {
        Phase::Failed => Some(EndReason::Failed(status.error.clone())),
        // Those coordinators report a stopped run as done.
        Phase::Done if status.step < status.steps => Some(EndReason::Stopped(StopCause::Unknown)),
        Phase::Done => Some(EndReason::Finished),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tina_proto::v1::WorkerStatus;

    use super::*;

    #[test]
    fn the_state_is_known_with_or_without_its_code() {
        for state in WorkerState::ALL {
            let earlier = WorkerStatus {
                state: format!("{}: a reason", state.name()),
                ..WorkerStatus::default()
            };
            let current = WorkerStatus {
                state_code: state.into(),
                ..WorkerStatus::default()
            };
            let status = upgrade_status(RunStatus {
                workers: vec![earlier, current],
                ..RunStatus::default()
            });
            let states = status.workers.iter().map(WorkerStatus::state_code);
            assert_eq!(Vec::from_iter(states), [state; 2]);
        }
    }

    #[test]
    fn the_phase_gives_the_exit_status() {
        let exit_status = |phase: Phase, step| {
            let status = upgrade_status(RunStatus {
                phase: phase.into(),
                step,
                steps: 5,
                ..RunStatus::default()
            });
            status.end.map(|end| end.exit_status)
        };
        assert_eq!(exit_status(Phase::Sampling, 2), None);
        assert_eq!(exit_status(Phase::Done, 5), Some(0));
        assert_eq!(exit_status(Phase::Failed, 2), Some(1));
        assert_eq!(exit_status(Phase::Done, 2), Some(3));
    }

    #[test]
    fn a_current_status_is_unchanged() {
        let mut status = RunStatus {
            step: 2,
            steps: 5,
            notes: vec!["90 % say A".to_owned()],
            note_causes: vec!["mode_collapse".to_owned()],
            ..RunStatus::default()
        };
        EndReason::Patience.apply_to(&mut status);
        assert_eq!(upgrade_status(status.clone()), status);
    }

    #[test]
    fn notes_that_differ_in_their_figures_have_one_cause() {
        let status = upgrade_status(RunStatus {
            notes: vec!["90 % say A".to_owned(), "9 % say A".to_owned()],
            ..RunStatus::default()
        });
        assert_eq!(status.note_causes, [" % say A"; 2]);
    }
}
