//! The journal: all that a run must not lose, in SQLite (`run.db` in the run's folder).
//!
//! 1. On resuming, the whole database is checked: pages, indexes, and each row's checksum. A damaged one is
//!    refused and never written to.
//! 2. One thread writes. It takes all writes that wait and commits them in one transaction (group commit).
//! 3. Only after the commit does it report them as written; workers get their acknowledgements then.
//!
//! Readers have connections of their own, so a commit never waits for them. SQLite runs in WAL mode with
//! `synchronous = NORMAL`: committed data survives the death of any process; a power cut may cost the last
//! transactions, but never the database.
//!
//! - [`Journal`]: the handle. [`Reader`]: reading. `store`: opening for writing; `write`: what is written.
//! - `error`: why a journal can't be used. `fingerprint`: which config a journal belongs to. `sums`: checksums.
//! - `migrations`: journals of earlier releases.
//! - `verdicts`: rewards as text. `spans`: versions as bytes.

mod checksums;
mod error;
mod fingerprint;
mod migrations;
mod reader;
mod rewards_json;
mod spans;
mod store;
mod write;

use std::{
    ops::ControlFlow,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tina_config::RunConfig;
use tina_net::platform::{self, BlockingWorker};
use tina_proto::v1;
use tokio::sync::{mpsc, oneshot};

use self::store::Writer;
pub use self::{
    error::JournalError,
    fingerprint::of as fingerprint,
    reader::{Answer, BestAnswer, Reader},
};
use crate::{Completion, GroupId, Version};

const COMMIT_LIMIT: usize = 4096;

/// The schema version, which is written into every journal. `migrations` leads from the schema of
/// every release to this one.
pub const SCHEMA_VERSION: u32 = 6;

#[derive(Clone, Debug)]
pub struct PromptRow {
    pub group: GroupId,
    pub problem: String,
    /// The prompt as the model sees it, chat template included.
    pub text: String,
    pub reference: String,
    pub tokens: Vec<u32>,
}

/// Times and tokens of a run, summed over all its starts. The journal has them as JSON with these
/// names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// How long the run has been going.
    pub elapsed_seconds: f64,
    /// How long the learner had no batch.
    pub learner_wait_seconds: f64,
    /// How long slots were free because the step was not done, weighted by their share.
    pub rollout_wait_seconds: f64,
    /// How long the coordinator itself worked.
    pub coordinator_seconds: f64,
    pub tokens_sampled: u64,
    pub tokens_trained: u64,
    /// What language models that judge have cost.
    pub judge_usd: f64,
}

impl Counters {
    /// The run's cost: its machines, by `cost.usd_per_hour`, and its judges.
    pub fn cost_usd(&self, config: &RunConfig) -> f64 {
        config.cost.usd_per_hour * self.elapsed_seconds / 3600.0 + self.judge_usd
    }

    /// Seconds that the run may go, all its starts together, and the key that says so. Judges are
    /// taken to cost as much per hour as so far.
    pub fn time_limit(&self, config: &RunConfig) -> Option<(f64, &'static str)> {
        let hours = self.elapsed_seconds.max(1.0) / 3600.0;
        config.time_limit(self.judge_usd / hours)
    }
}

#[derive(Debug)]
pub enum Write {
    /// A version that no step made, and the base model's digest. It is the version that the run
    /// starts from, or a fixed policy.
    Start(Version, String),
    Prompts(Vec<PromptRow>),
    Completion(Arc<Completion>),
    /// Completions that are written already, now with the rewards that waited for their group.
    Rewards(Vec<Arc<Completion>>),
    /// Where the learner's log-probs differ from the sampled ones.
    LogprobMismatch(Vec<v1::LogprobsApart>),
    /// A finished step, and the counters at its end.
    Step(Box<v1::StepRecord>, Counters),
    /// A finished evaluation, and the counters at its end.
    Eval(Box<v1::EvalRecord>, Counters),
    Rollback(Version),
    Counters(Counters),
}

/// What the journal's thread reports after each transaction: the completions that are on disk now,
/// and the time that it took. After an error nothing is written any more, and the run can't go on.
pub type Written = Result<(Vec<Arc<Completion>>, Duration), JournalError>;

/// What the scheduler of a resumed run starts from.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The versions of the steps done, starting with step 0. A new run has none.
    pub versions: Vec<Version>,
    /// The steps after which the evaluation is done.
    pub evals: Vec<u64>,
    /// The completions of unfinished rounds, ordered by group.
    pub completions: Vec<Arc<Completion>>,
    pub model_digest: Option<String>,
}

/// Everything that a resumed run starts from.
#[derive(Debug, Default)]
pub struct Resumed {
    pub restored: Restored,
    pub counters: Counters,
    /// The newest steps, oldest first.
    pub tail: Vec<v1::StepRecord>,
    pub evals: Vec<v1::EvalRecord>,
    /// The id by which the run's processes know it.
    pub run_id: String,
}

enum Request {
    Write(Write),
    /// Asks for an answer when all earlier writes are on disk.
    Flush(oneshot::Sender<()>),
}

/// The journal of a run. When the last handle is dropped, its thread writes what waits and ends.
#[derive(Clone, Debug)]
pub struct Journal {
    path: Arc<Path>,
    requests: mpsc::UnboundedSender<Request>,
    thread: Arc<BlockingWorker>,
}

/// The number of steps in the journal at `path`, or 0 if there is no journal.
pub fn steps_done(path: &Path) -> Result<u64, JournalError> {
    Reader::open(path)?.map_or(Ok(0), |reader| reader.steps_done())
}

/// Copies the journal at `from`, even while its run goes on. Returns how many steps the copy has.
/// Pages keep their places, so that most blocks of two copies are equal.
pub fn copy(from: &Path, to: &Path) -> Result<u64, JournalError> {
    store::copy(from, to).map_err(|source| JournalError::sqlite(from, &source))?;
    steps_done(to)
}

impl Journal {
    /// Opens the journal at `path`, or begins it with `run_id` as the name of the new run. `report`
    /// is called after each transaction. `fingerprint` is the part of the config that decides what
    /// the run computes, as made by [`fingerprint`]. `problems` is the digest of the run's
    /// problems.
    ///
    /// # Errors
    /// The database can't be used, is damaged, or belongs to another config, other problems or another program
    /// version.
    pub fn open(
        path: &Path,
        fingerprint: &str,
        problems: &str,
        run_id: &str,
        report: impl Fn(Written) + Send + 'static,
    ) -> Result<(Self, Resumed), JournalError> {
        let mut store = match Writer::open(path)? {
            Some(mut store) => {
                store.check()?;
                let differences = fingerprint::differences(&store.config()?, fingerprint);
                if !differences.is_empty() {
                    return Err(JournalError::other_config(path, &differences));
                }
                if store.problems()? != problems {
                    return Err(JournalError::other_problems(path));
                }
                store.upgrade()?;
                store
            }
            None => Writer::create(path, run_id, fingerprint, problems)?,
        };
        let resumed = store.resume()?;
        let work = move |requests| serve(&mut store, requests, &report);
        let started = BlockingWorker::start("journal", COMMIT_LIMIT, work);
        let (requests, thread) = started.map_err(|error| {
            let path = path.display();
            JournalError::Other(format!("journal {path}: no thread for it: {error}"))
        })?;
        let journal = Self {
            path: path.into(),
            requests,
            thread: Arc::new(thread),
        };
        Ok((journal, resumed))
    }

    pub fn write(&self, write: Write) {
        // If the thread has ended, it has reported why.
        let _ = self.requests.send(Request::Write(write));
    }

    /// Returns when all earlier writes are on disk.
    pub async fn flush(&self) -> Result<(), JournalError> {
        let (done, wait) = oneshot::channel();
        // If the thread has ended, `done` is dropped here, and waiting fails.
        let _ = self.requests.send(Request::Flush(done));
        wait.await.map_err(|_| JournalError::thread_ended())
    }

    /// Reads what was written before, on another thread than the one that writes.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T, JournalError> + Send + 'static,
    ) -> Result<T, JournalError> {
        self.flush().await?;
        let path = self.path.clone();
        let reading = platform::run_blocking(move || {
            let reader = Reader::open(&path)?.ok_or_else(JournalError::thread_ended)?;
            read(&reader)
        });
        reading.await.map_err(|_| JournalError::thread_ended())?
    }

    /// If this is the last handle, writes what waits and closes the database. Otherwise that
    /// happens when the last one is dropped.
    pub async fn close(self) {
        drop(self.requests);
        if let Some(thread) = Arc::into_inner(self.thread) {
            thread.done().await;
        }
    }
}

/// Writes everything that waits in one transaction, then answers.
fn serve(store: &mut Writer, requests: Vec<Request>, report: &dyn Fn(Written)) -> ControlFlow<()> {
    let began = Instant::now();
    let (mut writes, mut flushes) = (Vec::new(), Vec::new());
    for request in requests {
        match request {
            Request::Write(write) => writes.push(write),
            Request::Flush(done) => flushes.push(done),
        }
    }
    if !writes.is_empty() {
        if let Err(error) = store.commit(&writes) {
            report(Err(error));
            return ControlFlow::Break(());
        }
        let completions = writes.into_iter().filter_map(|write| match write {
            Write::Completion(scored) => Some(scored),
            _ => None,
        });
        report(Ok((completions.collect(), began.elapsed())));
    }
    for done in flushes {
        let _ = done.send(()); // nobody may be waiting any more
    }
    ControlFlow::Continue(())
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_damage;
#[cfg(test)]
mod tests_releases;
