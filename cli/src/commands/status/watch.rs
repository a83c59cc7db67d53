//! Follows a run until it has ended, for `tina status --watch`.

use std::time::Duration;

use tina_net::client::{STREAM_OPEN_DEADLINE, reason, status_client};
use tina_proto::v1::{self, RunStatus};
use tina_run::{EndReason, folder::is_locked_by_coordinator};
use tokio::time::{sleep, timeout};
use tonic::Request;

use super::{Format, NotStarted, Source, events::EventLines, find, show};
use crate::{
    Failure,
    cluster::{
        target::{Coordinator, Target},
        upgrade::upgrade_status,
    },
    terminal::progress::Progress,
};

/// How often the folder of a run is read while its coordinator can't be reached.
const FOLDER_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the whole status at the beginning and at the end, and progress in between.
struct Printer {
    format: Format,
    /// This is `None` until the first status has been printed.
    progress: Option<Progress>,
    events: EventLines,
}

impl Printer {
    fn update(&mut self, mut status: RunStatus) -> Result<(), Failure> {
        self.events.remove_seen(&mut status.events);
        if self.format == Format::Json || self.progress.is_none() {
            show(&status, self.format)?;
        }

        let events = self.events.lines(&status.events);
        match &mut self.progress {
            Some(progress) => events.iter().for_each(|line| progress.print_line(line)),
            // The first status is shown whole, so its past isn't repeated.
            None => {
                let progress = Progress::new(self.format == Format::Json);
                self.progress.insert(progress).skip(&status);
            }
        }
        if let Some(progress) = &mut self.progress {
            progress.update(&status);
        }
        Ok(())
    }

    fn finish(mut self, status: &mut RunStatus) -> Result<(), Failure> {
        self.events.remove_seen(&mut status.events);
        if let Some(mut progress) = self.progress.take() {
            for line in self.events.lines(&status.events) {
                progress.print_line(&line);
            }
            progress.update(status);
        }
        show(status, self.format)
    }
}

/// Prints the run's progress, and returns its final status.
///
/// # Errors
/// Fails if the coordinator is lost while it is being watched.
pub(super) async fn follow(target: &Target, format: Format) -> Result<RunStatus, Failure> {
    let mut printer = Printer {
        format,
        progress: None,
        events: EventLines::default(),
    };
    let folder = target.folder();
    // The id of the run whose coordinator was lost, if that has happened.
    let mut lost_run: Option<String> = None;
    let mut last = loop {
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
                match stream(&coordinator, &mut printer).await {
                    Ok(last) => break last,
                    // The folder tells a crash from a broken connection.
                    Err(_) if folder.is_some() => {
                        let run_id = coordinator.status.run_id;
                        lost_run = (!run_id.is_empty()).then_some(run_id);
                    }
                    Err(error) => {
                        let hint =
                            "`tina status NAME` on its machine says whether the run was killed";
                        return Err(
                            format!("lost contact with the coordinator: {error}; {hint}").into(),
                        );
                    }
                }
            }
            Ok(Source::Folder(status)) if status.end.is_some() => break *status,
            Ok(Source::Folder(status)) => printer.update(*status)?,
            Err(error) => {
                let is_starting = folder.as_deref().is_some_and(is_locked_by_coordinator);
                if !is_starting || !error.is::<NotStarted>() {
                    return Err(error);
                }
            }
        }
        sleep(FOLDER_INTERVAL).await;
    };

    printer.finish(&mut last)?;
    if lost_run.is_some() && last.end == Some(EndReason::Killed.to_wire()) {
        return Err(EndReason::Killed.to_string().into());
    }
    Ok(last)
}

/// Prints the coordinator's reports, except the final one, which it returns once the run is saved.
async fn stream(coordinator: &Coordinator, printer: &mut Printer) -> Result<RunStatus, Failure> {
    let mut client = status_client(coordinator.channel.clone(), coordinator.interceptor.clone());
    // The stream has no deadline, because it lasts as long as the run. Keep-alive pings detect a
    // dead coordinator.
    let request = Request::new(v1::WatchStatusRequest {
        interval_ms: 1000,
        summary: false,
    });
    let mut reports = timeout(STREAM_OPEN_DEADLINE, client.watch_status(request))
        .await
        .map_err(|_| "it isn't responding")?
        .map_err(|status| reason(&status))?
        .into_inner();

    let mut last: Option<RunStatus> = None;
    while let Some(status) = reports.message().await.map_err(|status| reason(&status))? {
        let mut status = upgrade_status(status);
        if status.end.is_some() {
            // A later status has only the events since this one.
            if let Some(earlier) = last.take() {
                status.events.splice(..0, earlier.events);
            }
            last = Some(status);
        } else {
            printer.update(status)?;
        }
    }
    last.ok_or_else(|| "it exited without a final status".into())
}
