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
//! error that names the program. Later failures never end the pool: `scoring::failures` decides
//! what they mean.

mod clock;
mod response;

use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tina_base::token::TOKEN_VARIABLE;
use tina_reward::RewardScore;
use tina_run::logs::{last_lines, open_log};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::{Mutex, mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

pub use self::clock::ProgramClock;
use self::response::parse_response;

/// The number of processes that may exit before the program's first response. Then it is considered
/// broken.
const MAX_FAILED_STARTS: u32 = 3;
/// The number of processes that may time out without ever responding before the program is
/// considered broken. The value is lower than `MAX_FAILED_STARTS`, because each attempt takes the
/// whole start timeout.
const MAX_SILENT_STARTS: u32 = 2;
/// The pause before a program that failed to start is started again.
const BACK_OFF: Duration = Duration::from_millis(200);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// A response for a whole step may be longer by this much for each completion's reason and metrics.
const BYTES_PER_COMPLETION: usize = 16 << 10;
/// How long a process may take to exit once there are no more requests.
const GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct ProgramSpec {
    /// The program's purpose, for error messages.
    pub name: String,
    pub command: Vec<String>,
    /// The user's code that the command calls, if the command itself is Tina's. Errors name it.
    pub wrapped: Option<String>,
    /// The number of concurrent processes.
    pub slots: u32,
    pub timeout: Duration,
    /// The extra time that a process gets for its first response.
    pub start_timeout: Duration,
    /// Whether a process writes an empty line once it has started, which ends the extra time.
    pub announces_start: bool,
    /// The file for the program's stderr. If `None`, stderr is inherited.
    pub log: Option<PathBuf>,
    /// Environment variables. `{process}` in a value is replaced by the process number.
    pub variables: Vec<(&'static str, String)>,
}

/// A fatal failure of a reward program, an environment or an LLM judge, with a message for the
/// user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ProgramFailed(pub String);

#[derive(Clone, Debug, PartialEq)]
pub struct ProgramResponse {
    pub verdict: RewardScore,
    pub reason: Option<String>,
    pub metrics: Vec<(String, f64)>,
    /// Whether the completion is unscored because of a failure, which a retry may overcome.
    pub is_error: bool,
}

impl ProgramResponse {
    pub fn failure(reason: String) -> Self {
        Self {
            is_error: true,
            ..RewardScore::Unscored(reason).into()
        }
    }
}

impl From<RewardScore> for ProgramResponse {
    fn from(verdict: RewardScore) -> Self {
        Self {
            verdict,
            reason: None,
            metrics: Vec::new(),
            is_error: false,
        }
    }
}

/// Builds the request for the process with the given number. It is called again if the request is
/// retried on another process.
pub(crate) type MakeRequest = Box<dyn Fn(usize) -> Value + Send + Sync>;

struct Job {
    request: MakeRequest,
    clock: ProgramClock,
    /// The number of completions, if the request is for a whole step.
    batch: Option<usize>,
    /// Receives one response for each completion.
    reply: oneshot::Sender<Vec<ProgramResponse>>,
}

/// The process pool of one program. Dropping it ends the processes.
pub struct ProgramPool {
    jobs: mpsc::UnboundedSender<Job>,
    given_up: watch::Receiver<Option<ProgramFailed>>,
    has_answered: Arc<AtomicBool>,
    log: Option<PathBuf>,
}

struct PoolState {
    spec: ProgramSpec,
    jobs: Mutex<mpsc::UnboundedReceiver<Job>>,
    /// Requeues jobs for another process.
    again: mpsc::WeakUnboundedSender<Job>,
    ids: AtomicU64,
    processes: AtomicUsize,
    /// Whether any process has ever responded, which proves that the program can start.
    has_answered: Arc<AtomicBool>,
    failed_starts: AtomicU32,
    silent_starts: AtomicU32,
    given_up: watch::Sender<Option<ProgramFailed>>,
}

impl ProgramPool {
    /// Starts the processes. This must be called within a Tokio runtime.
    pub fn start(spec: ProgramSpec) -> Self {
        let (jobs, waiting) = mpsc::unbounded_channel();
        let (give_up, given_up) = watch::channel(None);
        let slots = spec.slots.max(1);
        let log = spec.log.clone();
        let has_answered = Arc::new(AtomicBool::new(false));
        let pool = Arc::new(PoolState {
            spec,
            jobs: Mutex::new(waiting),
            again: jobs.downgrade(),
            ids: AtomicU64::new(1),
            processes: AtomicUsize::new(0),
            has_answered: has_answered.clone(),
            failed_starts: AtomicU32::new(0),
            silent_starts: AtomicU32::new(0),
            given_up: give_up,
        });
        for _ in 0..slots {
            tokio::spawn(serve(pool.clone()));
        }
        Self {
            jobs,
            given_up,
            has_answered,
            log,
        }
    }

    /// Returns the end of the program's stderr, as an addition to a message.
    pub fn end_of_log(&self) -> String {
        end_of_log(self.log.as_deref())
    }

    /// Notes that the program responded before the run was resumed.
    pub fn mark_working(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
    }

    /// Requests a reward. This waits for a free process, and then for at most the program's
    /// timeout. Dropping the future kills the process that is handling the request.
    pub async fn request(&self, request: MakeRequest) -> Result<ProgramResponse, ProgramFailed> {
        self.request_with_clock(request, ProgramClock::default())
            .await
    }

    /// Like [`Self::request`], with a clock through which the caller can pause the timeout.
    pub async fn request_with_clock(
        &self,
        request: MakeRequest,
        clock: ProgramClock,
    ) -> Result<ProgramResponse, ProgramFailed> {
        let mut responses = self.submit(request, None, clock).await?;
        let missing = || ProgramFailed("the program's response is missing".to_owned());
        responses.pop().ok_or_else(missing)
    }

    /// Like [`Self::request`], for a request that holds `count` completions. The timeout applies
    /// to each of them.
    pub(crate) async fn request_batch(
        &self,
        request: Value,
        count: usize,
    ) -> Result<Vec<ProgramResponse>, ProgramFailed> {
        let request = Box::new(move |_| request.clone());
        self.submit(request, Some(count), ProgramClock::default())
            .await
    }

    async fn submit(
        &self,
        request: MakeRequest,
        batch: Option<usize>,
        clock: ProgramClock,
    ) -> Result<Vec<ProgramResponse>, ProgramFailed> {
        let (reply, answer) = oneshot::channel();
        let _ = self.jobs.send(Job {
            request,
            clock,
            batch,
            reply,
        });
        let mut given_up = self.given_up.clone();
        tokio::select! {
            biased;
            Ok(answer) = answer => Ok(answer),
            given_up = given_up.wait_for(Option::is_some) => Err(match given_up {
                Ok(reason) => reason.clone().unwrap_or_else(|| ProgramFailed(String::new())),
                Err(_) => ProgramFailed("the run is shutting down".to_owned()),
            }),
        }
    }
}

/// Keeps one process of the pool running, and restarts it whenever it exits.
async fn serve(pool: Arc<PoolState>) {
    while pool.given_up.borrow().is_none() {
        match Process::start(&pool) {
            Ok(process) => {
                if work(process, &pool).await.is_break() {
                    return;
                }
            }
            Err(error) => {
                let reason = format!("can't be started: {error}");
                pool.failed_without_job(reason).await;
            }
        }
    }
}

/// Feeds jobs to a process until it exits or fails. Returns `Break` once the job queue is closed.
async fn work(mut process: Process, pool: &PoolState) -> ControlFlow<()> {
    while pool.given_up.borrow().is_none() {
        let next = async { pool.jobs.lock().await.recv().await };
        let job = tokio::select! {
            biased;
            ended = process.child.wait() => {
                let how = ended.map_or_else(|e| e.to_string(), |status| status.to_string());
                let reason = format!("exited ({how})");
                tracing::debug!(program = %pool.spec.name, "{reason}");
                if !process.answered {
                    pool.failed_without_job(reason).await;
                }
                break;
            }
            job = next => job,
        };
        let Some(mut job) = job else {
            process.end().await;
            return ControlFlow::Break(());
        };
        if job.reply.is_closed() {
            continue;
        }
        let id = pool.ids.fetch_add(1, Ordering::Relaxed);
        let allowed = pool.spec.timeout * job.batch.unwrap_or(1) as u32;
        let line = (job.request)(process.number);
        let asking = async {
            if let Err(failure) = process.wait_for_start(&pool.spec).await? {
                return Some(Err(failure));
            }
            let limit = allowed + process.start_time_left(&pool.spec);
            job.clock
                .timeout(limit, process.request(id, line, job.batch))
                .await
        };
        let asked = tokio::select! {
            asked = asking => asked,
            () = job.reply.closed() => break,
        };
        let failure = match asked {
            Some(Ok(answer)) => {
                pool.has_answered.store(true, Ordering::Relaxed);
                let _ = job.reply.send(answer);
                continue;
            }
            // The process exited cleanly after its previous response and never started this job.
            Some(Err(_)) if process.answered && process.exited_cleanly().await => None,
            Some(Err(reason)) => {
                if !process.answered {
                    pool.failed_start(&reason);
                }
                Some(reason)
            }
            None => {
                pool.timed_out(&process);
                let seconds = allowed.as_secs_f64();
                Some(format!("took more than {seconds} s"))
            }
        };
        drop(process);
        pool.failed(job, failure);
        break;
    }
    ControlFlow::Continue(())
}

impl PoolState {
    /// Retries a job that a process didn't complete, or marks it unscored. `failure` is `None` if
    /// the process exited cleanly before starting the job.
    fn failed(&self, job: Job, failure: Option<String>) {
        // Another process may succeed with this request. If no process ever responds, the program
        // is reported as broken.
        let may_succeed = failure.is_none() || !self.has_answered.load(Ordering::Relaxed);
        if may_succeed && let Some(jobs) = self.again.upgrade() {
            let _ = jobs.send(job);
        } else {
            let reason = format!("the program {}", failure.unwrap_or_default());
            let response = ProgramResponse::failure(reason);
            let _ = job.reply.send(vec![response; job.batch.unwrap_or(1)]);
        }
    }

    /// Handles a process that ended before it took a job. A waiting job fails in its place, because
    /// it would wait forever for a program that no longer starts.
    async fn failed_without_job(&self, reason: String) {
        self.failed_start(&reason);
        let job = self
            .jobs
            .try_lock()
            .ok()
            .and_then(|mut jobs| jobs.try_recv().ok());
        if let Some(job) = job {
            self.failed(job, Some(reason));
        }
        sleep(BACK_OFF).await;
    }

    /// Counts a process that exited or sent an invalid response before its first valid one.
    /// Once the program is known to work, the request is the more likely cause.
    fn failed_start(&self, reason: &str) {
        if self.has_answered.load(Ordering::Relaxed) {
            return;
        }
        let failures = self.failed_starts.fetch_add(1, Ordering::Relaxed) + 1;
        if failures >= MAX_FAILED_STARTS {
            self.give_up(&format!(
                "{reason}; {failures} processes in a row failed to respond"
            ));
        }
    }

    /// Counts a timeout as a failure to start the program, but only if no process has ever
    /// responded. Once the program is known to work, a slow request is the more likely cause.
    fn timed_out(&self, process: &Process) {
        if process.answered || self.has_answered.load(Ordering::Relaxed) {
            return;
        }
        let silent = self.silent_starts.fetch_add(1, Ordering::Relaxed) + 1;
        let start = self.spec.start_timeout.as_secs_f64();
        let reason = format!(
            "failed to respond within {start} s for startup (start_timeout_s) plus {} s for the \
             request (timeout_s)",
            self.spec.timeout.as_secs_f64()
        );
        tracing::warn!(program = %self.spec.name, "{reason}");
        if silent >= MAX_SILENT_STARTS {
            self.give_up(&reason);
        }
    }

    fn give_up(&self, reason: &str) {
        let (name, command) = (&self.spec.name, self.spec.command.join(" "));
        let folder = std::env::current_dir().unwrap_or_default();
        let mut text = match &self.spec.wrapped {
            Some(code) => format!("{name}: {code} {reason}"),
            None => format!(
                "{name}: the program `{command}` {reason}. Try running it manually in {}: it must \
                 read one JSON object per line from standard input, and for each one write and flush \
                 a line {{\"id\": ..., \"reward\": ...}}",
                folder.display()
            ),
        };
        text += &end_of_log(self.spec.log.as_deref());
        self.given_up.send_replace(Some(ProgramFailed(text)));
    }
}

/// One process of the program. Dropping it kills the whole process group.
struct Process {
    child: Child,
    /// The sequence number of this process within its pool.
    number: usize,
    /// The process group, which this process leads.
    group: Option<Pid>,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    started: Instant,
    has_announced_start: bool,
    answered: bool,
}

impl Process {
    fn start(pool: &PoolState) -> std::io::Result<Self> {
        let spec = &pool.spec;
        let number = pool.processes.fetch_add(1, Ordering::Relaxed);
        let variables = spec.variables.iter();
        let variables =
            variables.map(|(name, value)| (*name, value.replace("{process}", &number.to_string())));
        let (program, args) = spec
            .command
            .split_first()
            .ok_or_else(|| std::io::Error::other("the command is empty"))?;
        let stderr = match &spec.log {
            Some(path) => open_log(path)?.into(),
            None => Stdio::inherit(),
        };
        let mut child = Command::new(program)
            .args(args)
            .env_remove(TOKEN_VARIABLE)
            .envs(variables)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(std::io::Error::other("it has no standard input or output"));
        };
        let group = child.id().and_then(|id| Pid::from_raw(id as i32));
        Ok(Self {
            child,
            number,
            group,
            stdin: Some(stdin),
            stdout: BufReader::new(stdout),
            started: Instant::now(),
            has_announced_start: false,
            answered: false,
        })
    }

    /// Returns what remains of the startup timeout. It is added to the time for a process's first
    /// response.
    fn start_time_left(&self, spec: &ProgramSpec) -> Duration {
        if self.answered || self.has_announced_start {
            Duration::ZERO
        } else {
            spec.start_timeout.saturating_sub(self.started.elapsed())
        }
    }

    /// Reads the line with which the process announces its start, if it has one. Returns `None` after
    /// a timeout.
    async fn wait_for_start(&mut self, spec: &ProgramSpec) -> Option<Result<(), String>> {
        if !spec.announces_start || self.has_announced_start {
            return Some(Ok(()));
        }
        let limit = spec.timeout + self.start_time_left(spec);
        let line = timeout(limit, self.read_line(MAX_RESPONSE_BYTES))
            .await
            .ok()?;
        self.has_announced_start = true;
        Some(line.map(drop))
    }

    /// Sends a request and reads the response. The error describes what the process did instead of
    /// responding.
    async fn request(
        &mut self,
        id: u64,
        mut request: Value,
        batch: Option<usize>,
    ) -> Result<Vec<ProgramResponse>, String> {
        if let Value::Object(fields) = &mut request {
            fields.insert("id".to_owned(), id.into());
        }
        let died = |error: std::io::Error| format!("died: {error}");
        let line = format!("{request}\n");
        let stdin = self.stdin.as_mut().ok_or("has no standard input")?;
        stdin.write_all(line.as_bytes()).await.map_err(died)?;
        loop {
            let line = self.read_line(response_limit(batch)).await?;
            // Duplicate responses to earlier requests are skipped.
            if let Some(answer) = parse_response(&line, id, batch)? {
                self.answered = true;
                return Ok(answer);
            }
        }
    }

    /// Whether the process exits successfully within the grace period.
    async fn exited_cleanly(&mut self) -> bool {
        let ended = timeout(GRACE, self.child.wait()).await;
        matches!(ended, Ok(Ok(status)) if status.success())
    }

    async fn read_line(&mut self, max_bytes: usize) -> Result<Vec<u8>, String> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stdout).take(max_bytes as u64 + 1);
        let read = limited.read_until(b'\n', &mut line).await;
        read.map_err(|error| format!("can't be read: {error}"))?;
        if line.pop_if(|last| *last == b'\n').is_some() {
            Ok(line)
        } else if line.len() > max_bytes {
            Err(format!("responded with more than {max_bytes} bytes"))
        } else {
            Err("exited before responding".to_owned())
        }
    }

    /// Closes stdin and gives the process time to exit.
    async fn end(mut self) {
        self.stdin = None;
        let _ = timeout(GRACE, self.child.wait()).await;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The program's child processes may still be running.
        if let Some(group) = self.group {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

fn end_of_log(log: Option<&Path>) -> String {
    match log.map(|log| (log.display(), last_lines(log))) {
        Some((log, end)) if !end.is_empty() => format!("\nThe end of {log}:\n{end}"),
        _ => String::new(),
    }
}

fn response_limit(batch: Option<usize>) -> usize {
    MAX_RESPONSE_BYTES + BYTES_PER_COMPLETION * batch.unwrap_or(0)
}

#[cfg(test)]
mod tests;
