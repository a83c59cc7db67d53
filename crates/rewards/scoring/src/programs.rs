//! Runs user programs, written in any language, that return a reward for a completion (`external`)
//! or for an episode (`[environment]`).
//!
//! A configured number of processes run concurrently, and each receives one JSON object per line. A
//! process responds to each request with one line that has the same `id`, a `reward` (a number, a
//! boolean, or null for unscored), and optionally `reason` and `metrics`. A process may exit after
//! a response. If it times out, crashes or sends an invalid response, its process group is killed,
//! it is restarted, and the request has failed. So has one whose response has an `error` instead of a
//! reward. A request for a whole step is answered with a list, `rewards`.
//!
//! Until some process has responded, a failure is attributed to the program rather than to the
//! request, which is retried on another process. After a few such failures, the run ends with an
//! error that names the program. Later failures never end the pool: [`crate::failures`] decides
//! what they mean.
//!
//! `slots` keeps the processes running, `process` is one of them, and `response` parses its output.
//! `clock` measures the timeouts, `snapshot` reads the programs' code, and `watch` notices when it changes.

mod clock;
mod error;
mod process;
mod relay;
mod response;
mod slots;
mod snapshot;
mod watch;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
    time::Duration,
};

use serde_json::Value;
use tina_run::logs::last_lines;
use tokio::sync::oneshot;

pub(crate) use self::process::process_in;
use self::slots::{Job, Slots};
pub use self::{
    clock::{Pause, ProgramClock},
    error::{BrokenProgram, ProgramError},
    response::ProgramResponse,
    snapshot::ProgramSnapshot,
    watch::{ProgramFiles, ProgramWatch},
};

/// A reward gets this long to finish a cancelled request, because a new process would repeat its imports.
const CANCELLATION_GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct ProgramSpec {
    /// The program's purpose, for error messages.
    pub name: String,
    pub command: Vec<String>,
    pub files: ProgramFiles,
    /// The user's code that the command calls, if the command itself is Tina's. Errors name it.
    pub wrapped: Option<String>,
    /// The number of concurrent processes.
    pub slots: u32,
    pub timeout: Duration,
    /// The extra time that a process gets for its first response.
    pub start_timeout: Duration,
    /// Whether a process writes an empty line once it has started, which ends the extra time.
    pub announces_start: bool,
    /// The file for the program's stderr. If `None`, it is passed on to Tina's.
    pub log: Option<PathBuf>,
    /// Environment variables. `{process}` in a value is replaced by the process number.
    pub variables: Vec<(&'static str, String)>,
    /// The variables that it gets from the user, with their values. `None` stands for all of them.
    pub inherited: Option<Vec<(OsString, OsString)>>,
}

/// Builds the request for the process with the given number. It is called again if the request is
/// retried on another process.
pub type MakeRequest = Box<dyn Fn(usize) -> Value + Send + Sync>;

/// The process pool of one program. Dropping it ends the processes.
pub struct ProgramPool {
    slots: Slots,
    log: Option<PathBuf>,
}

impl ProgramPool {
    /// Starts the processes. This must be called within a Tokio runtime.
    pub fn start(spec: ProgramSpec) -> Self {
        Self {
            log: spec.log.clone(),
            slots: Slots::start(spec),
        }
    }

    /// Returns the end of the program's stderr, as an addition to a message.
    pub fn end_of_log(&self) -> String {
        end_of_log(self.log.as_deref())
    }

    /// Notes that the program responded before the run was resumed.
    pub fn mark_working(&self) {
        self.slots.has_answered.store(true, Ordering::Relaxed);
    }

    /// Requests a reward. This waits for a free process, and then for at most the program's
    /// timeout. Dropping the future withdraws the request. A process that is handling it is killed
    /// after [`CANCELLATION_GRACE`].
    pub(crate) async fn request(
        &self,
        request: MakeRequest,
    ) -> Result<ProgramResponse, ProgramError> {
        let clock = ProgramClock::default();
        let mut responses = self
            .submit(request, None, clock, CANCELLATION_GRACE)
            .await?;
        responses.pop().ok_or(ProgramError::MissingResponse)
    }

    /// Requests a reward, with a clock through which the timeout can be paused. Dropping the future
    /// kills the process that is handling the request.
    pub async fn request_with_clock(
        &self,
        request: MakeRequest,
        clock: ProgramClock,
    ) -> Result<ProgramResponse, ProgramError> {
        let mut responses = self.submit(request, None, clock, Duration::ZERO).await?;
        responses.pop().ok_or(ProgramError::MissingResponse)
    }

    /// Like [`Self::request`], for a request that holds `count` completions. The timeout applies
    /// to each of them.
    pub(crate) async fn request_batch(
        &self,
        request: Value,
        count: usize,
    ) -> Result<Vec<ProgramResponse>, ProgramError> {
        let request = Box::new(move |_| request.clone());
        self.submit(
            request,
            Some(count),
            ProgramClock::default(),
            CANCELLATION_GRACE,
        )
        .await
    }

    async fn submit(
        &self,
        request: MakeRequest,
        batch: Option<usize>,
        clock: ProgramClock,
        grace: Duration,
    ) -> Result<Vec<ProgramResponse>, ProgramError> {
        let (reply, answer) = oneshot::channel();
        let _ = self.slots.jobs.send(Job {
            request,
            clock,
            batch,
            grace,
            reply,
        });

        let mut given_up = self.slots.given_up.clone();
        tokio::select! {
            biased;
            Ok(answer) = answer => Ok(answer),
            given_up = given_up.wait_for(Option::is_some) => {
                let error = given_up.ok().and_then(|error| error.clone());
                Err(error.unwrap_or(ProgramError::ShuttingDown))
            }
        }
    }
}

pub(crate) fn end_of_log(log: Option<&Path>) -> String {
    match log.map(|log| (log.display(), last_lines(log))) {
        Some((log, end)) if !end.is_empty() => format!("\nThe end of {log}:\n{end}"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests;
