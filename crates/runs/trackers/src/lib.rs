//! Sends a run's metrics to its experiment trackers (`run.trackers`).
//!
//! Each tracker has a task that follows the journal: it asks the tracker what it already has, and
//! sends the steps and evaluations that it lacks. That one rule covers a new run, a resumed one, a
//! fork, and a tracker that has failed in between. Training never waits for these tasks.
//!
//! - `follower` is the task, and `records` finds what a tracker lacks.
//! - `scalars` names the metrics, and `public_config` arranges the settings that may be shown.
//! - `event_files` writes for TensorBoard. `wandb` calls W&B's client in a child process.

mod event_files;
mod follower;
mod public_config;
mod records;
mod scalars;
mod wandb;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tina_base::threads;
use tina_config::{RunConfig, Tracker};
use tina_run::{
    journal::{Journal, JournalError},
    messages,
};
use tokio::{
    sync::{
        mpsc::{self, UnboundedSender},
        watch,
    },
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use self::follower::{Change, Follower};

/// How long a run that has ended waits for its trackers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer wait is announced. A run that was interrupted waits only this long.
const QUIET_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum TrackerError {
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Wandb(#[from] wandb::WandbError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// How a run has ended, as far as its trackers need to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The run has finished, or was stopped in good order.
    Succeeded,
    Failed,
    /// The user has ended the run at once, and so doesn't want to wait.
    Interrupted,
}

/// What the trackers' tasks share.
struct TrackedRun {
    config: Arc<RunConfig>,
    folder: PathBuf,
    journal: Journal,
    show_note: Box<dyn Fn(String) + Send + Sync>,
    /// The warnings that haven't been reported yet.
    warnings: Arc<Mutex<Vec<String>>>,
}

impl TrackedRun {
    fn note(&self, text: String) {
        (self.show_note)(text);
    }

    fn warn(&self, text: String) {
        let warnings = self.warnings.lock();
        warnings.unwrap_or_else(PoisonError::into_inner).push(text);
    }
}

fn take_all(warnings: &Mutex<Vec<String>>) -> Vec<String> {
    std::mem::take(&mut warnings.lock().unwrap_or_else(PoisonError::into_inner))
}

fn how_to_catch_up(tracker: Tracker) -> String {
    let resume = "`tina up --resume` logs what is missing, even if the run has finished";
    match tracker {
        Tracker::TensorBoard => resume.to_owned(),
        // The client retries a refused ID for longer than a run waits, so the cause may be unknown.
        Tracker::Wandb => {
            format!("{resume}. If the W&B run was deleted, also set WANDB_RUN_ID to a new ID")
        }
    }
}

fn title(tracker: Tracker) -> &'static str {
    match tracker {
        Tracker::TensorBoard => "TensorBoard",
        Tracker::Wandb => "W&B",
    }
}

/// Returns a warning if a tracker of the config can't work on this machine. This function blocks.
pub fn missing_tracker_warning(config: &RunConfig) -> Option<String> {
    if !config.run.trackers.contains(&Tracker::Wandb) {
        return None;
    }
    let error = wandb::check_installed().err()?;
    Some(format!("run.trackers: {error}"))
}

/// The event loop's link to the trackers. No method waits.
#[derive(Debug, Default)]
pub struct Trackers {
    changes: Vec<UnboundedSender<Change>>,
    warnings: Arc<Mutex<Vec<String>>>,
}

impl Trackers {
    /// Starts the trackers of a training run.
    pub fn start(
        config: &Arc<RunConfig>,
        run_dir: &Path,
        journal: &Journal,
        show_note: impl Fn(String) + Send + Sync + 'static,
    ) -> (Self, Option<TrackerTasks>) {
        let mut trackers = Self::default();
        if config.run.trackers.is_empty() {
            return (trackers, None);
        }

        let run = Arc::new(TrackedRun {
            config: config.clone(),
            folder: run_dir.to_owned(),
            journal: journal.clone(),
            show_note: Box::new(show_note),
            warnings: trackers.warnings.clone(),
        });
        let (outcome, _) = watch::channel(None);
        let mut tasks = Vec::new();
        for &tracker in &config.run.trackers {
            if tasks.iter().any(|(started, _)| *started == tracker) {
                continue;
            }
            let (sender, changes) = mpsc::unbounded_channel();
            let follower = Follower {
                tracker,
                run: run.clone(),
                changes,
                outcome: outcome.subscribe(),
            };
            trackers.changes.push(sender);
            tasks.push((tracker, threads::spawn(follower.run())));
        }

        let tasks = TrackerTasks {
            run,
            outcome,
            tasks,
        };
        (trackers, Some(tasks))
    }

    /// Call this after a step or an evaluation was given to the journal.
    pub fn recorded(&self) {
        self.send(Change::Recorded);
    }

    /// Call this after a rollback to `step` was given to the journal.
    pub fn rolled_back(&self, step: u64) {
        self.send(Change::RolledBack(step));
    }

    fn send(&self, change: Change) {
        for changes in &self.changes {
            let _ = changes.send(change);
        }
    }

    pub fn take_warnings(&self) -> Vec<String> {
        take_all(&self.warnings)
    }
}

/// The trackers' tasks. They outlive the event loop, so that a slow tracker delays neither the
/// workers' exit nor the last upload to `run.store`.
pub struct TrackerTasks {
    run: Arc<TrackedRun>,
    outcome: watch::Sender<Option<Outcome>>,
    tasks: Vec<(Tracker, JoinHandle<()>)>,
}

impl TrackerTasks {
    /// Gives the trackers a limited time to log the rest. A further stop request ends the wait.
    pub async fn close<T>(mut self, outcome: Outcome, mut stop_requests: watch::Receiver<T>) {
        let patience = match outcome {
            Outcome::Succeeded | Outcome::Failed => CLOSE_TIMEOUT,
            Outcome::Interrupted => QUIET_WAIT,
        };
        self.outcome.send_replace(Some(outcome));
        stop_requests.mark_unchanged();

        let deadline = Instant::now() + patience;
        for (tracker, task) in &mut self.tasks {
            let name = title(*tracker);
            tokio::select! {
                biased;
                _ = &mut *task => continue,
                Ok(()) = stop_requests.changed() => {}
                () = announce_and_wait(&self.run, name, deadline) => {}
            }
            // The task's end kills its child process, and releases the journal.
            task.abort();
            let _ = task.await;
            self.run.warn(format!(
                "{name} didn't finish in time, and may lack steps; {}",
                how_to_catch_up(*tracker)
            ));
        }

        let steps = self.run.journal.read(|reader| reader.steps_done()).await;
        let steps = steps.unwrap_or_default();
        for warning in take_all(&self.run.warnings) {
            let line = format!("after step {steps}: {warning}");
            messages::record_warning(&self.run.folder, &line);
            self.run.note(warning);
        }
    }
}

impl Drop for TrackerTasks {
    fn drop(&mut self) {
        for (_, task) in &self.tasks {
            task.abort();
        }
    }
}

async fn announce_and_wait(run: &TrackedRun, name: &str, deadline: Instant) {
    let quiet_until = Instant::now() + QUIET_WAIT;
    if quiet_until < deadline {
        sleep_until(quiet_until).await;
        let seconds = (deadline - quiet_until).as_secs_f64();
        run.note(format!(
            "waiting up to {seconds:.0} s for {name} to finish; Ctrl-C skips this"
        ));
    }
    sleep_until(deadline).await;
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tracker_that_hangs_is_given_up_with_a_warning() {
        let folder = tempfile::tempdir().unwrap();
        let text = "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"p.jsonl\"\n\
                    [[reward]]\nkind = \"numeric\"\n";
        let config = tina_run::open::parse_config(text, "t.toml", Path::new("."), &[]).unwrap();
        let (journal, _) = Journal::open(&folder.path().join("run.db"), "", "", "", drop).unwrap();
        let tasks = TrackerTasks {
            run: Arc::new(TrackedRun {
                config: Arc::new(config),
                folder: folder.path().to_owned(),
                journal,
                show_note: Box::new(drop),
                warnings: Arc::default(),
            }),
            outcome: watch::channel(None).0,
            tasks: vec![(Tracker::Wandb, tokio::spawn(pending()))],
        };

        let (_stop, stop_requests) = watch::channel(());
        let start = Instant::now();
        tasks.close(Outcome::Failed, stop_requests).await;

        assert_eq!(start.elapsed().as_secs(), CLOSE_TIMEOUT.as_secs());
        let warnings = messages::warnings(folder.path());
        assert!(warnings[0].contains("W&B didn't finish"), "{warnings:?}");
    }
}
