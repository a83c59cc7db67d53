//! Keeps a process running in each slot of a pool, feeds it jobs, and decides what its failure means.

use std::{
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use serde_json::Value;
use tina_base::threads;
use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    time::{Instant, sleep},
};

use super::{
    BrokenProgram, MakeRequest, ProgramClock, ProgramError, ProgramResponse, ProgramSpec,
    end_of_log,
    error::{ProcessFailure, StartFailure},
    process::Process,
};

/// The number of processes that may exit before the program's first response. Then it is considered
/// broken.
const MAX_FAILED_STARTS: u32 = 3;
/// The number of processes that may time out without ever responding before the program is
/// considered broken. The value is lower than `MAX_FAILED_STARTS`, because each attempt takes the
/// whole start timeout.
const MAX_SILENT_STARTS: u32 = 2;
/// The pause before a program that failed to start is started again.
const BACK_OFF: Duration = Duration::from_millis(200);
/// How long requests wait for a reload, once an edit has left the program without processes.
const TIME_TO_RELOAD: Duration = Duration::from_secs(300);

pub(super) struct Job {
    pub(super) request: MakeRequest,
    pub(super) clock: ProgramClock,
    /// The number of completions, if the request is for a whole step.
    pub(super) batch: Option<usize>,
    /// How long a process may go on with the job once `reply` is closed, before it is killed.
    pub(super) grace: Duration,
    /// Receives one response for each completion.
    pub(super) reply: oneshot::Sender<Vec<ProgramResponse>>,
}

/// The pool's end of the connection to its slots. They end when this is dropped.
pub(super) struct Slots {
    pub(super) jobs: mpsc::UnboundedSender<Job>,
    pub(super) given_up: watch::Receiver<Option<ProgramError>>,
    pub(super) has_answered: Arc<AtomicBool>,
}

/// The state that all slots share.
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
    /// The slots that start no process, because a file of the program has been edited.
    held_slots: AtomicU32,
    given_up: watch::Sender<Option<ProgramError>>,
}

impl Slots {
    pub(super) fn start(spec: ProgramSpec) -> Self {
        let (jobs, waiting) = mpsc::unbounded_channel();
        let (give_up, given_up) = watch::channel(None);
        let slots = spec.slots.max(1);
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
            held_slots: AtomicU32::new(0),
            given_up: give_up,
        });

        for _ in 0..slots {
            threads::spawn(serve(pool.clone()));
        }
        Self {
            jobs,
            given_up,
            has_answered,
        }
    }
}

/// Keeps one process of the pool running, and restarts it whenever it exits.
async fn serve(pool: Arc<PoolState>) {
    while pool.given_up.borrow().is_none() {
        if pool.wait_for_own_code().await.is_break() {
            return;
        }
        let number = pool.processes.fetch_add(1, Ordering::Relaxed);
        match Process::start(&pool.spec, number) {
            Ok(process) => {
                if work(process, &pool).await.is_break() {
                    return;
                }
            }
            Err(error) => {
                pool.failed_without_job(ProcessFailure::Start(error.into()))
                    .await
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
            failure = process.exit() => {
                tracing::debug!(program = %pool.spec.name, "{failure}");
                if !process.answered {
                    pool.failed_without_job(failure).await;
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

        let request = Request {
            id: pool.ids.fetch_add(1, Ordering::Relaxed),
            body: (job.request)(process.number),
            batch: job.batch,
        };
        let cancelled = async {
            job.reply.closed().await;
            sleep(job.grace).await;
        };
        let result = tokio::select! {
            result = request.send(&mut process, &pool.spec, &job.clock) => result,
            () = cancelled => break,
        };

        let failure = match result {
            Ok(responses) => {
                pool.has_answered.store(true, Ordering::Relaxed);
                let _ = job.reply.send(responses);
                continue;
            }
            Err(failure @ ProcessFailure::TimedOut(_)) => {
                pool.timed_out(&process);
                Some(failure)
            }
            // The process exited cleanly after its previous response and never started this job.
            Err(_) if process.answered && process.exited_cleanly().await => None,
            Err(failure) => {
                if !process.answered {
                    pool.failed_start(&failure);
                }
                Some(failure)
            }
        };
        drop(process);
        pool.failed(job, failure);
        break;
    }
    ControlFlow::Continue(())
}

/// A job's request to one particular process.
struct Request {
    id: u64,
    body: Value,
    batch: Option<usize>,
}

impl Request {
    /// Waits for the process to start and to respond, within the program's timeouts.
    async fn send(
        self,
        process: &mut Process,
        spec: &ProgramSpec,
        clock: &ProgramClock,
    ) -> Result<Vec<ProgramResponse>, ProcessFailure> {
        let allowed = spec.timeout * self.batch.unwrap_or(1) as u32;
        let started = process.wait_for_start(spec).await;
        started.ok_or(ProcessFailure::TimedOut(allowed))??;

        let limit = allowed + process.start_time_left(spec);
        let responses = process.request(self.id, self.body, self.batch);
        let responses = clock.timeout(limit, responses).await;
        responses.ok_or(ProcessFailure::TimedOut(allowed))?
    }
}

impl PoolState {
    /// Waits while a new process would run other code than the earlier ones. Returns `Break` if the pool
    /// ends first, as after a reload.
    async fn wait_for_own_code(&self) -> ControlFlow<()> {
        let Some(mut file) = self.spec.files.first_edited().await else {
            return ControlFlow::Continue(());
        };
        let program = &self.spec.name;
        if self.held_slots.fetch_add(1, Ordering::Relaxed) == 0 {
            tracing::warn!(
                "{program}: no new process is started, because {file} has changed. Run `tina control \
                 reload`, or restore the file"
            );
        }

        let mut stalled_since = Instant::now();
        while self.again.upgrade().is_some() && self.given_up.borrow().is_none() {
            let has_jobs = self.jobs.try_lock().is_ok_and(|jobs| !jobs.is_empty());
            if !has_jobs || self.held_slots.load(Ordering::Relaxed) < self.spec.slots {
                stalled_since = Instant::now();
            } else if stalled_since.elapsed() >= TIME_TO_RELOAD {
                let program = program.clone();
                self.given_up
                    .send_replace(Some(ProgramError::Edited { program, file }));
                break;
            }

            sleep(BACK_OFF).await;
            let Some(edited) = self.spec.files.first_edited().await else {
                self.held_slots.fetch_sub(1, Ordering::Relaxed);
                return ControlFlow::Continue(());
            };
            file = edited;
        }
        ControlFlow::Break(())
    }

    /// Retries a job that a process didn't complete, or marks it unscored. `failure` is `None` if
    /// the process exited cleanly before starting the job.
    fn failed(&self, job: Job, failure: Option<ProcessFailure>) {
        // Another process may succeed with this request. If no process ever responds, the program
        // is reported as broken.
        let may_succeed = failure.is_none() || !self.has_answered.load(Ordering::Relaxed);
        if may_succeed && let Some(jobs) = self.again.upgrade() {
            let _ = jobs.send(job);
        } else {
            let failure = failure
                .map(|failure| failure.to_string())
                .unwrap_or_default();
            let response = ProgramResponse::failure(format!("the program {failure}"));
            let _ = job.reply.send(vec![response; job.batch.unwrap_or(1)]);
        }
    }

    /// Handles a process that ended before it took a job. A waiting job fails in its place, because
    /// it would wait forever for a program that no longer starts.
    async fn failed_without_job(&self, failure: ProcessFailure) {
        self.failed_start(&failure);
        let job = self
            .jobs
            .try_lock()
            .ok()
            .and_then(|mut jobs| jobs.try_recv().ok());
        if let Some(job) = job {
            self.failed(job, Some(failure));
        }
        sleep(BACK_OFF).await;
    }

    /// Counts a process that exited or sent an invalid response before its first valid one.
    /// Once the program is known to work, the request is the more likely cause.
    fn failed_start(&self, failure: &ProcessFailure) {
        if self.has_answered.load(Ordering::Relaxed) {
            return;
        }
        let failures = self.failed_starts.fetch_add(1, Ordering::Relaxed) + 1;
        if failures >= MAX_FAILED_STARTS {
            self.give_up(StartFailure::Repeated {
                source: failure.clone(),
                processes: failures,
            });
        }
    }

    /// Counts a timeout as a failure to start the program, but only if no process has ever
    /// responded. Once the program is known to work, a slow request is the more likely cause.
    fn timed_out(&self, process: &Process) {
        if process.answered || self.has_answered.load(Ordering::Relaxed) {
            return;
        }
        let silent = self.silent_starts.fetch_add(1, Ordering::Relaxed) + 1;
        let failure = StartFailure::Silent {
            start_timeout: self.spec.start_timeout,
            timeout: self.spec.timeout,
        };
        tracing::warn!(program = %self.spec.name, "{failure}");
        if silent >= MAX_SILENT_STARTS {
            self.give_up(failure);
        }
    }

    fn give_up(&self, source: StartFailure) {
        let current = std::env::current_dir().unwrap_or_default();
        let folder = current.join(&self.spec.files.working_folder);
        let broken = BrokenProgram {
            name: self.spec.name.clone(),
            command: self.spec.command.clone(),
            wrapped: self.spec.wrapped.clone(),
            working_folder: folder.components().collect(),
            source,
            end_of_log: end_of_log(self.spec.log.as_deref()),
        };
        self.given_up
            .send_replace(Some(ProgramError::Broken(Arc::new(broken))));
    }
}
