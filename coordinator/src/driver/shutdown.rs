//! Shuts down the parts of a run in order, after its event loop has ended.

use std::{future::pending, time::Duration};

use futures::future::OptionFuture;
use tina_run::{EndReason, folder::RunFolder, journal::Journal};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use super::{
    end_record::EndRecord,
    event_loop::{EventLoop, TaskResult, first_failure},
    overwritten::OverwrittenRun,
};
use crate::{CoordinatorError, RunSummary, StopRequests, services::Inbound, supervise::Supervisor};

/// The task of the gRPC server, which ends when `stop` is cancelled.
pub(super) struct GrpcTask {
    pub(super) task: JoinHandle<Result<(), tonic::transport::Error>>,
    pub(super) stop: CancellationToken,
}

impl GrpcTask {
    /// Waits up to a second for the server to stop. All clients already have the final status, so a
    /// stream that stays open must not delay the shutdown.
    async fn close(mut self) {
        let _ = tokio::time::timeout(Duration::from_secs(1), &mut self.task).await;
        self.task.abort();
    }
}

/// Everything that is still open when the event loop has ended.
pub(super) struct Shutdown {
    pub(super) supervisor: Supervisor,
    pub(super) event_loop: EventLoop,
    pub(super) overwritten: OverwrittenRun,
    pub(super) server: GrpcTask,
    pub(super) arrivals: mpsc::Receiver<Inbound>,
    pub(super) record: EndRecord,
    pub(super) journal: Journal,
    pub(super) results: mpsc::UnboundedReceiver<TaskResult>,
    pub(super) keep_workers: bool,
    pub(super) folder: RunFolder,
}

impl Shutdown {
    /// Ends the processes, the upload, the services and the journal, in that order.
    pub(super) async fn run(
        mut self,
        reason: EndReason,
        stop_requests: watch::Receiver<StopRequests>,
    ) -> Result<RunSummary, CoordinatorError> {
        self.supervisor.expect_end();
        let uploader = self.event_loop.uploader.take();
        let tracker_tasks = self.event_loop.tracker_tasks.take();
        let end = self
            .event_loop
            .end(reason.clone(), &self.folder, &mut self.results);
        let summary = drain_until(&mut self.arrivals, end).await;
        // If the channel were dropped earlier, a process that is still sending would get an error
        // instead of the stop command.
        drop(self.arrivals);

        let summary = self.overwritten.finish(summary, &self.folder).await;
        let is_interrupted = matches!(summary, Err(CoordinatorError::Interrupted(_)));
        self.supervisor
            .end(self.keep_workers || is_interrupted)
            .await;
        let unsaved =
            OptionFuture::from(uploader.map(|uploader| uploader.close(is_interrupted))).await;
        let summary = with_store(summary, unsaved.flatten(), first_failure(&mut self.results));

        self.server.stop.cancel();
        self.folder.forget_address();
        if let Some(tasks) = tracker_tasks {
            self.record.save_early(reason.clone(), &summary);
            let outcome = match &summary {
                Ok(_) => tina_trackers::Outcome::Succeeded,
                Err(CoordinatorError::Interrupted(_)) => tina_trackers::Outcome::Interrupted,
                Err(_) => tina_trackers::Outcome::Failed,
            };
            tasks.close(outcome, stop_requests).await;
        }
        self.journal.close().await;
        // Write the reason last. If the disk is full, the files that were just removed make room
        // for it.
        self.record.finish(self.folder, reason, &summary);
        self.server.close().await;
        summary
    }
}

/// Adds the outcome of the final upload to `run.store` to the summary. The run fails if another
/// machine has taken it over.
fn with_store(
    summary: Result<RunSummary, CoordinatorError>,
    unsaved: Option<String>,
    failure: Option<String>,
) -> Result<RunSummary, CoordinatorError> {
    let summary = summary?;
    if unsaved.is_some()
        && let Some(reason) = failure
    {
        return Err(CoordinatorError::Failed {
            reason,
            steps: summary.steps,
            run_dir: summary.run_dir,
        });
    }
    Ok(RunSummary { unsaved, ..summary })
}

/// Awaits `end` while discarding incoming messages, which would otherwise block their senders.
async fn drain_until<A, T>(arrivals: &mut mpsc::Receiver<A>, end: impl Future<Output = T>) -> T {
    let unread = async {
        while arrivals.recv().await.is_some() {}
        pending().await
    };
    tokio::select! {
        biased;
        ended = end => ended,
        ended = unread => ended,
    }
}
