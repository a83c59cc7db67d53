//! The task that keeps one tracker up to date with the journal, and restarts it after a failure.

use std::{sync::Arc, time::Duration};

use tina_config::Tracker;
use tokio::{
    sync::{mpsc::UnboundedReceiver, watch},
    time::timeout,
};

use super::{
    Outcome, TrackedRun, TrackerError,
    event_files::EventFile,
    how_to_catch_up,
    records::{Logged, Record},
    title,
    wandb::WandbRun,
};

/// The pause before a failed tracker is started again. It doubles with each failure.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// A long history is sent in batches, so that each call has the same deadline.
const BATCH_RECORDS: usize = 50;

/// A change of the journal.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Recorded,
    /// The steps after this one were discarded, and so was its evaluation.
    RolledBack(u64),
}

pub(super) struct Follower {
    pub(super) tracker: Tracker,
    pub(super) run: Arc<TrackedRun>,
    pub(super) changes: UnboundedReceiver<Change>,
    /// This is `None` until the run has ended.
    pub(super) outcome: watch::Receiver<Option<Outcome>>,
}

impl Follower {
    pub(super) async fn run(mut self) {
        let name = title(self.tracker);
        let mut pause = FIRST_PAUSE;
        let mut reported = None;
        while let Err(error) = self.follow().await {
            let reason = error.to_string().replace('\n', " ");
            let reason = reason.trim_end_matches('.').to_owned();
            if self.outcome.borrow().is_some() {
                self.run.warn(format!(
                    "{name} lacks steps: {reason}. {}",
                    how_to_catch_up(self.tracker)
                ));
                return;
            }
            if reported.as_ref() != Some(&reason) {
                self.run.warn(format!(
                    "logging to {name} failed: {reason}. Training continues; Tina will try again, and then \
                     log the steps in between"
                ));
                reported = Some(reason);
            }

            // The run's end cuts the pause short, for a last attempt.
            let _ = timeout(pause, self.outcome.wait_for(Option::is_some)).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
    }

    /// Opens the tracker, and logs until the run has ended and nothing is missing.
    async fn follow(&mut self) -> Result<(), TrackerError> {
        let (mut session, mut logged) = Session::open(self.tracker, &self.run).await?;
        let mut next = None;
        loop {
            // The outcome is read before the journal, so that the last records can't be missed.
            let outcome = *self.outcome.borrow_and_update();
            while let Some(change) = next.take().or_else(|| self.changes.try_recv().ok()) {
                if let Change::RolledBack(step) = change {
                    logged.forget_from(step);
                    session.discard_from(step).await?;
                }
            }

            let missing = logged.read_missing(&self.run.journal).await?;
            for batch in missing.chunks(BATCH_RECORDS) {
                session.log(batch).await?;
                logged.add(batch);
            }
            if let Some(outcome) = outcome {
                return session.finish(outcome).await;
            }

            tokio::select! {
                Some(change) = self.changes.recv() => next = Some(change),
                changed = self.outcome.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }
}

/// An open tracker.
enum Session {
    TensorBoard(EventFile),
    Wandb(Box<WandbRun>),
}

impl Session {
    /// Also returns what the tracker already has.
    async fn open(tracker: Tracker, run: &TrackedRun) -> Result<(Self, Logged), TrackerError> {
        match tracker {
            Tracker::TensorBoard => {
                let (file, logged) = EventFile::open(&run.folder, &run.journal).await?;
                Ok((Self::TensorBoard(file), logged))
            }
            Tracker::Wandb => {
                let (client, logged) = WandbRun::open(run).await?;
                Ok((Self::Wandb(Box::new(client)), logged))
            }
        }
    }

    async fn log(&mut self, records: &[Record]) -> Result<(), TrackerError> {
        match self {
            Self::TensorBoard(file) => file.log(records).await,
            Self::Wandb(client) => Ok(client.log(records).await?),
        }
    }

    async fn discard_from(&mut self, step: u64) -> Result<(), TrackerError> {
        match self {
            Self::TensorBoard(file) => file.discard_from(step).await,
            // W&B's history can only grow, so a repeated step has two points there.
            Self::Wandb(_) => Ok(()),
        }
    }

    async fn finish(self, outcome: Outcome) -> Result<(), TrackerError> {
        match self {
            Self::TensorBoard(_) => Ok(()),
            Self::Wandb(client) => Ok(client.finish(outcome).await?),
        }
    }
}
