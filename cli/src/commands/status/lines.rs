//! Prints a watched run line by line, for pipes, files and `--json`.

use tina_proto::v1::{RunStatus, WatchStatusRequest};

use super::{Format, events::EventLines, show, watch::Watcher};
use crate::{Failure, cluster::target::Target, terminal::progress::Progress};

/// Prints the run's progress, and returns its final status.
pub(super) async fn follow(target: &Target, format: Format) -> Result<RunStatus, Failure> {
    let mut printer = Printer {
        format,
        progress: None,
        events: EventLines::default(),
    };
    let watcher = Watcher {
        request: WatchStatusRequest::default(),
        on_status: &mut |status| printer.update(status),
        on_saving: &mut |_| (),
    };
    let mut ending = watcher.follow(target).await?;
    printer.finish(&mut ending.status)?;
    ending.into_result()
}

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
