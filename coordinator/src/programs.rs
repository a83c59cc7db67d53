//! Runs user programs, written in any language, that return a reward for a completion (`external`)
//! or for an episode (`[environment]`).
//!
//! A configured number of processes run concurrently, and each receives one JSON object per line. A
//! process responds to each request with one line that has the same `id`, a `reward` (a number, a
//! boolean, or null for unscored), and optionally `reason` and `metrics`. A process may exit after
//! a response. If it times out, crashes or sends an invalid response, its process group is killed,
//! it is restarted, and the request is left unscored. A request for a whole step is answered with
//! a list, `rewards`, instead.
//!
//! Until some process has responded, a failure is attributed to the program rather than to the
//! request, which is retried on another process. After a few such failures, the run ends with an
//! error that names the program.

mod clock;

use std::{
    ops::ControlFlow,
    path::PathBuf,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tina_data::{object, rows::number};
use tina_net::auth::TOKEN_VARIABLE;
use tina_reward::RewardScore;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::{Mutex, mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

pub(crate) use self::clock::ProgramClock;
use crate::supervise::{last_lines, open_log};

/// The number of consecutive processes that may exit without responding before the program is
/// considered broken.
const MAX_FAILED_STARTS: u32 = 3;
/// The number of processes that may time out without ever responding before the program is
/// considered broken. The value is lower than `MAX_FAILED_STARTS`, because each attempt takes the
/// whole start timeout.
const MAX_SILENT_STARTS: u32 = 2;
const MAX_METRICS: usize = 32;
/// The pause before a program that failed to start is started again.
const BACK_OFF: Duration = Duration::from_millis(200);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// How long a process may take to exit once there are no more requests.
const GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct ProgramSpec {
    /// The program's purpose, for error messages.
    pub(crate) name: String,
    pub(crate) command: Vec<String>,
    /// The user's code that the command calls, if the command itself is Tina's. Errors name it.
    pub(crate) wrapped: Option<String>,
    /// The number of concurrent processes.
    pub(crate) slots: u32,
    pub(crate) timeout: Duration,
    /// The extra time that a process gets for its first response.
    pub(crate) start_timeout: Duration,
    /// The file for the program's stderr. If `None`, stderr is inherited.
    pub(crate) log: Option<PathBuf>,
    /// Environment variables. `{process}` in a value is replaced by the process number.
    pub(crate) variables: Vec<(&'static str, String)>,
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
}

impl From<RewardScore> for ProgramResponse {
    fn from(verdict: RewardScore) -> Self {
        Self {
            verdict,
            reason: None,
            metrics: Vec::new(),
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
pub(crate) struct ProgramPool {
    jobs: mpsc::UnboundedSender<Job>,
    given_up: watch::Receiver<Option<ProgramFailed>>,
}

struct PoolState {
    spec: ProgramSpec,
    jobs: Mutex<mpsc::UnboundedReceiver<Job>>,
    /// Requeues jobs for another process.
    again: mpsc::WeakUnboundedSender<Job>,
    ids: AtomicU64,
    processes: AtomicUsize,
    /// Whether any process has ever responded, which proves that the program can start.
    has_answered: AtomicBool,
    failed_starts: AtomicU32,
    silent_starts: AtomicU32,
    given_up: watch::Sender<Option<ProgramFailed>>,
}

impl ProgramPool {
    /// Starts the processes. This must be called within a Tokio runtime.
    pub(crate) fn start(spec: ProgramSpec) -> Self {
        let (jobs, waiting) = mpsc::unbounded_channel();
        let (give_up, given_up) = watch::channel(None);
        let slots = spec.slots.max(1);
        let pool = Arc::new(PoolState {
            spec,
            jobs: Mutex::new(waiting),
            again: jobs.downgrade(),
            ids: AtomicU64::new(1),
            processes: AtomicUsize::new(0),
            has_answered: AtomicBool::new(false),
            failed_starts: AtomicU32::new(0),
            silent_starts: AtomicU32::new(0),
            given_up: give_up,
        });
        for _ in 0..slots {
            tokio::spawn(serve(pool.clone()));
        }
        Self { jobs, given_up }
    }

    /// Requests a reward. This waits for a free process, and then for at most the program's
    /// timeout. Dropping the future kills the process that is handling the request.
    pub(crate) async fn request(
        &self,
        request: MakeRequest,
    ) -> Result<ProgramResponse, ProgramFailed> {
        self.request_with_clock(request, ProgramClock::default())
            .await
    }

    /// Like [`Self::request`], with a clock through which the caller can pause the timeout.
    pub(crate) async fn request_with_clock(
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
                pool.failed_start(&format!("can't be started: {error}"));
                sleep(BACK_OFF).await;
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
                    pool.failed_start(&reason);
                    sleep(BACK_OFF).await;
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
        let limit = allowed + process.start_time_left(&pool.spec);
        let line = (job.request)(process.number);
        let asked = tokio::select! {
            asked = job.clock.timeout(limit, process.request(id, line, job.batch)) => asked,
            () = job.reply.closed() => break,
        };
        let failure = match asked {
            Some(Ok(answer)) => {
                pool.has_answered.store(true, Ordering::Relaxed);
                pool.failed_starts.store(0, Ordering::Relaxed);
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
            let unscored = ProgramResponse::from(RewardScore::Unscored(reason));
            let _ = job.reply.send(vec![unscored; job.batch.unwrap_or(1)]);
        }
    }

    /// Counts a process that exited or sent an invalid response before its first valid one.
    fn failed_start(&self, reason: &str) {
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
        if let Some(log) = &self.spec.log {
            let end = last_lines(log);
            text += &format!("\nThe end of {}:\n{end}", log.display());
        }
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
            answered: false,
        })
    }

    /// Returns what remains of the startup timeout. It is added to the time for a process's first
    /// response.
    fn start_time_left(&self, spec: &ProgramSpec) -> Duration {
        if self.answered {
            Duration::ZERO
        } else {
            spec.start_timeout.saturating_sub(self.started.elapsed())
        }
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
            let line = self.read_line().await?;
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

    async fn read_line(&mut self) -> Result<Vec<u8>, String> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stdout).take(MAX_RESPONSE_BYTES as u64 + 1);
        let read = limited.read_until(b'\n', &mut line).await;
        read.map_err(|error| format!("can't be read: {error}"))?;
        if line.pop_if(|last| *last == b'\n').is_some() {
            Ok(line)
        } else if line.len() > MAX_RESPONSE_BYTES {
            Err(format!(
                "responded with more than {MAX_RESPONSE_BYTES} bytes"
            ))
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

/// Parses a response. Returns `None` if it belongs to an earlier request, and an error that
/// describes the defect if it is invalid. `batch` is the number of completions in a request for a
/// whole step.
fn parse_response(
    line: &[u8],
    id: u64,
    batch: Option<usize>,
) -> Result<Option<Vec<ProgramResponse>>, String> {
    let text = String::from_utf8_lossy(line);
    let start: String = text.chars().take(100).collect();
    let wrong = |what: &str| Err(format!("{what}: {start:?}"));
    let Ok(answer) = object(&text) else {
        return wrong("responded with a line that is not a JSON object");
    };
    let found = answer.get("id").and_then(Value::as_u64);
    if found.is_some_and(|found| found < id) {
        return Ok(None);
    }
    if found != Some(id) {
        return wrong(&format!("responded without the id of the request ({id})"));
    }
    let reason = answer.get("reason").and_then(Value::as_str);
    let reason: Option<String> = reason.map(|reason| reason.chars().take(1000).collect());
    let score = |reward: &Value| parse_score(reward, reason.as_deref());
    if let Some(count) = batch {
        let rewards = answer.get("rewards").and_then(Value::as_array);
        let rewards = rewards.filter(|rewards| rewards.len() == count);
        let response = |(at, reward): (usize, &Value)| {
            Some(ProgramResponse {
                metrics: parse_metrics(answer.get("metrics").and_then(|each| each.get(at))),
                ..score(reward)?.into()
            })
        };
        return match rewards.and_then(|rewards| rewards.iter().enumerate().map(response).collect())
        {
            Some(responses) => Ok(Some(responses)),
            None => wrong(&format!(
                "responded without \"rewards\", a list of {count} numbers or nulls"
            )),
        };
    }
    let Some(verdict) = answer.get("reward").and_then(score) else {
        return wrong("responded without a number, true, false or null as its reward");
    };
    Ok(Some(vec![ProgramResponse {
        verdict,
        reason,
        metrics: parse_metrics(answer.get("metrics")),
    }]))
}

/// Reads the numbers in an object of metrics.
fn parse_metrics(metrics: Option<&Value>) -> Vec<(String, f64)> {
    let metrics = metrics.and_then(Value::as_object).into_iter().flatten();
    let numbers = metrics.filter_map(|(name, value)| Some((name.clone(), finite_number(value)?)));
    numbers.take(MAX_METRICS).collect()
}

/// Reads one reward. `reason` is the program's explanation for a null.
fn parse_score(reward: &Value, reason: Option<&str>) -> Option<RewardScore> {
    // NaN is also parsed as null.
    if reward.is_null() {
        let reason = reason.unwrap_or("its program gives no reason");
        return Some(RewardScore::Unscored(reason.to_owned()));
    }
    finite_number(reward).map(RewardScore::Scored)
}

/// Reads a finite number, with `true` as 1 and `false` as 0.
fn finite_number(value: &Value) -> Option<f64> {
    let found = value.as_bool().map(f64::from).or_else(|| number(value));
    found.filter(|found| found.is_finite())
}

#[cfg(test)]
mod tests;
