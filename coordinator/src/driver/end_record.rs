//! Records the beginning and the end of an attempt in the run's folder and log, and tells those who
//! watch the run.

use std::path::PathBuf;

use tina_run::{
    EndReason,
    attempt::Attempt,
    folder::{ADDRESS_FILE, RunFolder},
    journal::ResumeState,
    messages,
};
use tokio::sync::watch;

use super::{CoordinatorError, RunSummary};

pub(super) struct EndRecord {
    run_dir: PathBuf,
    attempt: Attempt,
    watchers: watch::Sender<Option<EndReason>>,
}

impl EndRecord {
    pub(super) fn begin(folder: &RunFolder, resumed: &ResumeState) -> Self {
        record_restart(folder, resumed);
        Self {
            run_dir: folder.path().to_owned(),
            attempt: Attempt::begin(folder.path(), &resumed.run_id),
            watchers: watch::Sender::new(None),
        }
    }

    /// The receiver gets the final reason, once the run is saved and its folder is unlocked.
    pub(super) fn subscribe(&self) -> watch::Receiver<Option<EndReason>> {
        self.watchers.subscribe()
    }

    /// Records an error that keeps the event loop from starting.
    pub(super) fn record_failed_start(&self, folder: &RunFolder, error: &CoordinatorError) {
        folder.forget_address();
        self.record(&EndReason::Failed(error.to_string()));
    }

    /// Saves the reason ahead of [`Self::finish`], so that a kill during a wait doesn't lose it.
    pub(super) fn save_early(
        &self,
        expected: EndReason,
        outcome: &Result<RunSummary, CoordinatorError>,
    ) {
        let reason = final_reason(expected, outcome);
        self.attempt.end(&self.run_dir, &reason);
    }

    /// Records the end and releases the folder. `expected` is why the event loop ended, after which
    /// saving the run may still have failed.
    pub(super) fn finish(
        self,
        folder: RunFolder,
        expected: EndReason,
        outcome: &Result<RunSummary, CoordinatorError>,
    ) {
        let reason = final_reason(expected, outcome);
        self.record(&reason);
        drop(folder);
        self.watchers.send_replace(Some(reason));
    }

    fn record(&self, reason: &EndReason) {
        match reason.error() {
            Some(error) => tracing::info!("the run failed: {error}"),
            None => tracing::info!("{reason}"),
        }
        self.attempt.end(&self.run_dir, reason);
    }
}

fn final_reason(expected: EndReason, outcome: &Result<RunSummary, CoordinatorError>) -> EndReason {
    match (outcome, expected) {
        (Ok(_) | Err(CoordinatorError::Interrupted(_)), expected) => expected,
        (Err(error), EndReason::NoSignal(_)) => EndReason::NoSignal(error.to_string()),
        (Err(error), _) => EndReason::Failed(error.to_string()),
    }
}

/// Adds a warning if the run continues after its coordinator had crashed or failed, because the
/// files that show this are about to be replaced.
fn record_restart(folder: &RunFolder, resumed: &ResumeState) {
    let how = if folder.path().join(ADDRESS_FILE).exists() {
        "it had been killed, or its machine had gone down".to_owned()
    } else if let Some(reason) = messages::failure(folder.path()) {
        format!(
            "it had exited with an error: {}",
            reason.lines().next().unwrap_or_default()
        )
    } else {
        return;
    };
    let step = resumed.tail.last().map_or(0, |record| record.step);
    let line = format!("after step {step}: the coordinator was restarted; {how}");
    messages::record_warning(folder.path(), &line);
}
