//! Follows a run until it has ended, for `tina status --watch`.

use std::time::Duration;

use tina_net::client::{STREAM_OPEN_DEADLINE, reason, status_client};
use tina_proto::v1::{RunStatus, WatchStatusRequest};
use tina_run::{EndReason, folder::is_locked_by_coordinator};
use tokio::time::{sleep, timeout};

use super::{NotStarted, Source, find};
use crate::{
    Failure,
    cluster::target::{Coordinator, Target},
};

/// How often the folder of a run is read while its coordinator can't be reached.
const FOLDER_INTERVAL: Duration = Duration::from_secs(1);

/// How a watched run ended.
pub(super) struct Ending {
    pub(super) status: RunStatus,
    was_coordinator_lost: bool,
}

impl Ending {
    /// Fails if the run was killed while it was being watched.
    pub(super) fn into_result(self) -> Result<RunStatus, Failure> {
        if self.was_coordinator_lost && self.status.end == Some(EndReason::Killed.to_wire()) {
            return Err(EndReason::Killed.to_string().into());
        }
        Ok(self.status)
    }
}

pub(super) struct Watcher<'a> {
    pub(super) request: WatchStatusRequest,
    /// This gets every status but the final one.
    pub(super) on_status: &'a mut dyn FnMut(RunStatus) -> Result<(), Failure>,
    /// This gets the status of a run that has ended, and is still being saved.
    pub(super) on_saving: &'a mut dyn FnMut(&RunStatus),
}

impl Watcher<'_> {
    /// # Errors
    /// Fails if the coordinator is lost, and there is no folder that says why.
    pub(super) async fn follow(mut self, target: &Target) -> Result<Ending, Failure> {
        let folder = target.folder();
        // The id of the run whose coordinator was lost, if that has happened.
        let mut lost_run: Option<String> = None;
        let status = loop {
            let found = find(target).await;
            if let (Ok(source), Some(lost_run)) = (&found, &lost_run)
                && source.status().run_id != *lost_run
            {
                return Err(
                    format!("the run {lost_run} has ended, and another has replaced it").into(),
                );
            }
            match found {
                Ok(Source::Coordinator(coordinator)) => {
                    match self.stream(&coordinator).await {
                        Ok(last) => break last,
                        // The folder tells a crash from a broken connection.
                        Err(_) if folder.is_some() => {
                            let run_id = coordinator.status.run_id;
                            lost_run = (!run_id.is_empty()).then_some(run_id);
                        }
                        Err(error) => {
                            let hint =
                                "`tina status NAME` on its machine says whether the run was killed";
                            return Err(format!(
                                "lost contact with the coordinator: {error}; {hint}"
                            )
                            .into());
                        }
                    }
                }
                Ok(Source::Folder(status)) if status.end.is_some() => break *status,
                Ok(Source::Folder(status)) => (self.on_status)(*status)?,
                Err(error) => {
                    let is_starting = folder.as_deref().is_some_and(is_locked_by_coordinator);
                    if !is_starting || !error.is::<NotStarted>() {
                        return Err(error);
                    }
                }
            }
            sleep(FOLDER_INTERVAL).await;
        };

        Ok(Ending {
            status,
            was_coordinator_lost: lost_run.is_some(),
        })
    }

    /// Passes on the coordinator's reports, except the final one, which it returns once the run is saved.
    async fn stream(&mut self, coordinator: &Coordinator) -> Result<RunStatus, Failure> {
        let mut client =
            status_client(coordinator.channel.clone(), coordinator.interceptor.clone());
        // The stream has no deadline, because it lasts as long as the run. Keep-alive pings detect a
        // dead coordinator.
        let mut reports = timeout(STREAM_OPEN_DEADLINE, client.watch_status(self.request))
            .await
            .map_err(|_| "it isn't responding")?
            .map_err(|status| reason(&status))?
            .into_inner();

        let mut last: Option<RunStatus> = None;
        while let Some(mut status) = reports.message().await.map_err(|status| reason(&status))? {
            if status.end.is_some() {
                // A later status has only the events since this one.
                if let Some(earlier) = last.take() {
                    status.events.splice(..0, earlier.events);
                }
                (self.on_saving)(&status);
                last = Some(status);
            } else {
                (self.on_status)(status)?;
            }
        }
        last.ok_or_else(|| "it exited without a final status".into())
    }
}
