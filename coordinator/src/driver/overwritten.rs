//! Protects the run that `--overwrite` replaces until its successor is known to work. What can be
//! checked beforehand leaves the old run in place. For failures that show only later, such as a
//! broken reward program, it is kept in a subfolder until the first step is complete.

use std::{fs, path::PathBuf, sync::Arc};

use tina_base::threads;
use tina_proto::v1;
use tina_run::{folder::RunFolder, journal::Journal};
use tokio::{sync::watch, task::JoinHandle};

use crate::{CoordinatorError, RunSummary, driver::PreparedRun};

/// Removes what a previous run left in the folder, unless the new run resumes it.
pub(super) fn make_room(new_run: &PreparedRun, folder: &RunFolder) -> Result<(), CoordinatorError> {
    if !new_run.discard_previous {
        return Ok(());
    }
    if let Some(training) = new_run.training() {
        tina_run_store::note_overwritten_run(training.saver.as_ref(), folder)?;
        return Ok(folder.set_run_aside()?);
    }
    Ok(folder.clear()?)
}

/// The run that `--overwrite` has set aside, if there is one.
pub(super) struct OverwrittenRun {
    deletion: Option<JoinHandle<()>>,
}

impl OverwrittenRun {
    /// Starts a task that deletes the overwritten run once its successor has completed a step. The
    /// steps that a fork has inherited don't count.
    pub(super) fn delete_after_first_step(
        folder: &RunFolder,
        journal: &Journal,
        inherited_steps: u64,
        statuses: watch::Receiver<Arc<v1::RunStatus>>,
    ) -> Self {
        let deletion = folder.overwritten_run().map(|kept| {
            threads::spawn(wait_and_delete(
                kept,
                journal.clone(),
                inherited_steps,
                statuses,
            ))
        });
        Self { deletion }
    }

    /// Waits for the deletion after the new run has ended. If that run failed before its first
    /// step, its error says where the overwritten run is.
    pub(super) async fn finish(
        self,
        outcome: Result<RunSummary, CoordinatorError>,
        folder: &RunFolder,
    ) -> Result<RunSummary, CoordinatorError> {
        if let Some(deletion) = self.deletion {
            let _ = deletion.await;
        }
        outcome.map_err(|error| mention_overwritten_run(error, folder))
    }
}

async fn wait_and_delete(
    kept: PathBuf,
    journal: Journal,
    inherited_steps: u64,
    mut statuses: watch::Receiver<Arc<v1::RunStatus>>,
) {
    let first_step = statuses.wait_for(|status| status.step > inherited_steps);
    if first_step.await.is_err() {
        return;
    }
    // The status shows a step before the journal has committed it.
    if journal.flush().await.is_err() {
        return;
    }

    let delete = move || {
        if let Err(error) = fs::remove_dir_all(&kept) {
            tracing::warn!("{} can't be deleted: {error}", kept.display());
        }
    };
    let _ = tokio::task::spawn_blocking(delete).await;
}

fn mention_overwritten_run(mut error: CoordinatorError, folder: &RunFolder) -> CoordinatorError {
    if let CoordinatorError::Failed { reason, .. } = &mut error
        && let Some(kept) = folder.overwritten_run()
    {
        *reason = format!(
            "{}\nThe overwritten run is kept in {} until a new run of this name completes a step. To \
             keep it for good, move it elsewhere.",
            reason.trim_end(),
            kept.display()
        );
    }
    error
}
