//! The journal is a run's durable state, stored in SQLite (`run.db` in the run directory).
//!
//! 1. On resume, the whole database is verified: pages, indexes and each row's checksum. A
//!    corrupted database is rejected and never written to.
//! 2. A single writer thread commits all pending writes in one transaction (group commit).
//! 3. Writes are reported, and acknowledged to workers, only after the commit.
//!
//! Readers have their own connections, so a commit never waits for them. SQLite runs in WAL mode
//! with `synchronous = NORMAL`, so committed data survives any process crash. A power failure may
//! lose the last transactions, but doesn't corrupt the database.
//!
//! - [`Journal`] is the handle for writing, and [`JournalReader`] is for reading. `store` opens the
//!   database for writing, and `write` has the SQL for each write. `resume` reads a run's state.
//! - `error` has the errors, `fingerprint` ties a journal to its config, and `checksums` protects
//!   rows.
//! - `fork` copies a journal up to a step.
//! - `updates` records what each step was trained on.
//! - `rewards_json` encodes rewards, and `spans` encodes policy versions.

mod checksums;
mod column;
mod error;
mod fingerprint;
mod fork;
mod groups;
mod reader;
mod resume;
mod rewards_json;
mod spans;
mod store;
mod updates;
mod write;

use std::{
    ops::ControlFlow,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tina_base::{
    GroupId, Version,
    threads::{self, BlockingWorker},
};
use tina_config::{RunConfig, RunLimit};
use tina_metrics::StepRecord;
use tina_proto::v1;
pub use tina_proto::v1::EvalRecord;
use tina_results::{Completion, RestoredState, curve::Curve};
use tokio::sync::{mpsc, oneshot};

use self::store::JournalWriter;
pub use self::{
    error::JournalError,
    fingerprint::{
        from_config as fingerprint, from_resumed as resumed_fingerprint, is_in_fingerprint,
        is_same_on_hub,
    },
    fork::RunHeader,
    groups::GroupResult,
    reader::{BestCompletion, EvalCompletion, JournalReader},
    updates::{TrainedGroup, UpdateRecord},
};
pub(crate) use self::{fingerprint::UNSET, fork::turn_into_fork};
pub use crate::upgrade::{batch::UnrecordedBatch, names::cache_key};

const COMMIT_LIMIT: usize = 4096;

/// The schema version stored in every journal.
pub const SCHEMA_VERSION: u32 = 8;

/// Creates the tables that a journal lacks.
pub(crate) const SCHEMA: &str = include_str!("schema.sql");

#[derive(Clone, Debug)]
pub struct PromptRow {
    pub group: GroupId,
    pub example_id: String,
    /// The prompt as the model sees it, chat template included.
    pub text: String,
    pub reference: String,
    pub tokens: Vec<u32>,
}

/// A run's cumulative times and token counts, across resumes. The journal stores them as JSON with
/// these field names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// The run's wall-clock time.
    pub elapsed_seconds: f64,
    /// The time that the learner spent waiting for a batch.
    pub learner_wait_seconds: f64,
    /// The time that rollout workers were idle while waiting for a step to finish, weighted by the
    /// fraction of workers that were idle.
    pub rollout_wait_seconds: f64,
    /// The coordinator's own busy time.
    pub coordinator_seconds: f64,
    pub tokens_sampled: u64,
    pub tokens_trained: u64,
    /// The cost of LLM judges in dollars.
    pub judge_usd: f64,
    pub phases: v1::PhaseTimes,
}

impl Counters {
    /// Returns the run's cost: machine time at `cost.usd_per_hour`, plus LLM judges.
    pub fn cost_usd(&self, config: &RunConfig) -> f64 {
        config.cost.usd_per_hour * self.elapsed_seconds / 3600.0 + self.judge_usd
    }

    /// Returns the run's total time limit in seconds, and the config key that imposes it. To
    /// convert a cost budget to time, the hourly cost of LLM judges is assumed to stay at its
    /// average so far.
    pub fn time_limit(&self, config: &RunConfig) -> Option<(f64, RunLimit)> {
        let hours = self.elapsed_seconds.max(1.0) / 3600.0;
        config.time_limit(self.judge_usd / hours)
    }
}

#[derive(Debug)]
pub enum JournalWrite {
    /// Records the run's initial policy version, or an adapter of a standalone evaluation, together
    /// with the base model's digest.
    Start(Version, String),
    /// Records the digests of the files of reward programs and environments, as a JSON object.
    ProgramDigests(String),
    /// Records what the run is made from, and its held-out examples. Both are JSON.
    Origin {
        origin: String,
        held_out: String,
    },
    /// Records the config of each step, as JSON. See [`crate::settings_history`].
    SettingsHistory(String),
    /// Records that history after `tina control update`. In the same transaction, the journal's
    /// fingerprint takes the live keys from this one.
    UpdatedSettings {
        history: String,
        fingerprint: String,
    },
    /// Marks all evaluations as not comparable with later ones, and records the steps that have been the
    /// best one before any such change.
    SupersedeEvaluations(Vec<u64>),
    /// Marks a step as the last one before a change of the rewards.
    MarkChangeAfter(u64),
    /// Deletes the prompts and completions of the evaluation of this step, so that it can be repeated
    /// with other settings. Its record stays until the new one replaces it.
    ForgetEvaluationSamples(u64),
    /// Deletes the prompts and completions of all steps after this one, so that they are sampled and
    /// scored again.
    DiscardOpenSteps(u64),
    /// Records what a step was trained on.
    Update(u64, UpdateRecord),
    Prompts(Vec<PromptRow>),
    Completion(Arc<Completion>),
    /// Adds the group-level rewards to completions that are already stored.
    Rewards(Vec<Arc<Completion>>),
    /// The per-token differences between the learner's log-probs and the sampler's.
    LogprobMismatch(Vec<v1::LogprobsApart>),
    /// Records a finished step, and the run's time and token counters at the end of the step.
    Step(Box<StepRecord>, Counters),
    /// Records a finished evaluation, and the run's time and token counters at the end of the
    /// evaluation.
    Eval(Box<v1::EvalRecord>, Counters),
    Rollback(Version),
    Counters(Counters),
}

/// The result of a journal transaction: the newly committed completions and the time taken. An
/// error is fatal to the run, because nothing more is written after it.
pub type CommitResult = Result<(Vec<Arc<Completion>>, Duration), JournalError>;

/// Everything that a resumed run starts from.
#[derive(Debug, Default)]
pub struct ResumeState {
    pub restored: RestoredState,
    pub counters: Counters,
    /// The most recent steps, oldest first.
    pub tail: Vec<StepRecord>,
    /// The steps before `tail`.
    pub earlier_steps: Curve,
    /// The first step that measured the divergence from a teacher.
    pub first_distilled_step: Option<StepRecord>,
    pub evals: Vec<v1::EvalRecord>,
    /// The number of steps that the run has inherited as a fork.
    pub inherited_steps: u64,
    /// The latest steps that had no learning signal, as far back as there was no other in between
    /// and no fork changed the settings. The oldest comes first.
    pub without_signal: Vec<v1::NoSignal>,
    /// The id that the run's processes use to identify it.
    pub run_id: String,
}

enum WriterRequest {
    Write(JournalWrite),
    /// Requests a notification once all earlier writes are committed.
    Flush(oneshot::Sender<()>),
    /// Like `Flush`, but the database is closed before the notification.
    Close(oneshot::Sender<()>),
}

/// A handle to a run's journal. When the last handle is dropped, the writer thread commits the
/// pending writes and exits.
#[derive(Clone, Debug)]
pub struct Journal {
    path: Arc<Path>,
    requests: mpsc::UnboundedSender<WriterRequest>,
    thread: Arc<BlockingWorker>,
}

/// The number of steps in the journal at `path`, or 0 if there is no journal.
pub fn steps_done(path: &Path) -> Result<u64, JournalError> {
    JournalReader::open(path)?.map_or(Ok(0), |reader| reader.steps_done())
}

/// Copies the journal at `from`, even while it is being written, and returns the number of steps in
/// the copy. The page layout is preserved, so successive copies share most of their blocks.
pub fn copy(from: &Path, to: &Path) -> Result<u64, JournalError> {
    store::copy(from, to).map_err(|source| JournalError::sqlite(from, &source))?;
    steps_done(to)
}

/// Lets the run at `path` continue on the dataset with this digest, and returns whether that is
/// another one. Completions that haven't been trained on are deleted, because their step may now have
/// other prompts. Nothing changes if the config differs, which [`Journal::open`] reports.
pub fn switch_dataset(path: &Path, fingerprint: &str, digest: &str) -> Result<bool, JournalError> {
    let Some(mut store) = JournalWriter::open(path)? else {
        return Ok(false);
    };
    store.check()?;
    if !fingerprint::differences(&store.config()?, fingerprint).is_empty() {
        return Ok(false);
    }
    let is_other = store.dataset_digest()? != digest;
    store.upgrade()?;
    store.switch_dataset(digest)?;
    Ok(is_other)
}

impl Journal {
    /// Opens the journal at `path`, or creates one for a new run with the id `run_id`. `report` is
    /// called after each transaction. `fingerprint` comes from [`fingerprint()`], and `problems` is
    /// the dataset's digest.
    ///
    /// # Errors
    /// Fails if the database is inaccessible or corrupted, or if it belongs to a different config
    /// or dataset, or has an unsupported schema.
    pub fn open(
        path: &Path,
        fingerprint: &str,
        problems: &str,
        run_id: &str,
        report: impl Fn(CommitResult) + Send + 'static,
    ) -> Result<(Self, ResumeState), JournalError> {
        let store = match JournalWriter::open(path)? {
            Some(mut store) => {
                store.check()?;
                store.check_resumable(fingerprint, Some(problems))?;
                store.upgrade()?;
                store
            }
            None => JournalWriter::create(path, run_id, fingerprint, problems)?,
        };
        let resumed = store.resume()?;
        let mut store = Some(store);
        let work = move |requests| serve(&mut store, requests, &report);
        let started = BlockingWorker::start("journal", COMMIT_LIMIT, work);
        let (requests, thread) = started.map_err(|error| {
            let path = path.display();
            JournalError::Other(format!(
                "journal {path}: can't start the writer thread: {error}"
            ))
        })?;
        let journal = Self {
            path: path.into(),
            requests,
            thread: Arc::new(thread),
        };
        Ok((journal, resumed))
    }

    pub fn write(&self, write: JournalWrite) {
        // A send error is ignored, because a writer thread that has exited has already reported its
        // error.
        let _ = self.requests.send(WriterRequest::Write(write));
    }

    /// Returns when all earlier writes are on disk.
    pub async fn flush(&self) -> Result<(), JournalError> {
        let (done, wait) = oneshot::channel();
        // If the writer thread has exited, the failed send drops `done`, so the wait below returns
        // an error.
        let _ = self.requests.send(WriterRequest::Flush(done));
        wait.await.map_err(|_| JournalError::thread_ended())
    }

    /// Flushes pending writes, then runs `read` on a separate thread and connection.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&JournalReader) -> Result<T, JournalError> + Send + 'static,
    ) -> Result<T, JournalError> {
        self.flush().await?;
        let path = self.path.clone();
        let reading = threads::run_blocking(move || {
            let reader = JournalReader::open(&path)?.ok_or_else(JournalError::thread_ended)?;
            read(&reader)
        });
        reading.await.map_err(|_| JournalError::thread_ended())?
    }

    /// Commits the pending writes and closes the database, which merges its write-ahead log into it.
    /// Other handles may still exist, such as that of a server with open streams, but can't write.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        // If the writer thread has exited, the database is closed already.
        let _ = self.requests.send(WriterRequest::Close(done));
        let _ = closed.await;

        drop(self.requests);
        if let Some(thread) = Arc::into_inner(self.thread) {
            thread.done().await;
        }
    }
}

/// Commits all pending writes in one transaction, then acknowledges the flush requests.
fn serve(
    open_store: &mut Option<JournalWriter>,
    requests: Vec<WriterRequest>,
    report: &dyn Fn(CommitResult),
) -> ControlFlow<()> {
    let Some(store) = open_store else {
        return ControlFlow::Break(());
    };
    let began = Instant::now();
    let (mut writes, mut flushes) = (Vec::new(), Vec::new());
    let mut is_closing = false;
    for request in requests {
        match request {
            WriterRequest::Write(write) => writes.push(write),
            WriterRequest::Flush(done) => flushes.push(done),
            WriterRequest::Close(done) => {
                is_closing = true;
                flushes.push(done);
            }
        }
    }
    if !writes.is_empty() {
        if let Err(error) = store.commit(&writes) {
            report(Err(error));
            return ControlFlow::Break(());
        }
        let completions = writes.into_iter().filter_map(|write| match write {
            JournalWrite::Completion(scored) => Some(scored),
            _ => None,
        });
        report(Ok((completions.collect(), began.elapsed())));
    }

    if is_closing {
        *open_store = None;
    }
    for done in flushes {
        let _ = done.send(()); // The caller may have stopped waiting.
    }
    ControlFlow::Continue(())
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_damage;
#[cfg(test)]
#[path = "../upgrade/journal_tests.rs"]
mod upgrade_tests;
