//! Supervises local processes: starts them, restarts them with backoff, and shuts them down.
//!
//! `RestartPolicy` decides when to restart and does no I/O, and [`Supervisor`] carries out its
//! decisions. Child processes exit when the coordinator is gone (`--exit-with-parent`), so killing
//! the coordinator leaves no orphans.

use std::{
    collections::BTreeMap,
    io::Write as _,
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tina_base::{WRONG_RESULTS_EXIT_STATUS, threads, token::TOKEN_VARIABLE};
use tina_model::memory_kills;
use tina_net::{
    gpu_link::INTERFACE_VARIABLE,
    tls::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE},
};
use tina_proto::v1::{RunStatus, WorkerState};
use tina_run::logs::{last_lines, open_log};
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, ChildStdin, Command},
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// A crash within this time of the process's start counts as an early crash.
const EARLY_CRASH_WINDOW: Duration = Duration::from_secs(10);
/// The number of consecutive crashes shortly after startup at which the run fails.
const MAX_EARLY_CRASHES: u32 = 3;
/// The number of crashes at which the run fails if no step or evaluation completes in between,
/// however long the process ran each time.
const MAX_CRASHES_WITHOUT_PROGRESS: u32 = 5;
/// The delay before the first restart. The delay doubles with every crash that happens shortly
/// after startup.
const BACK_OFF: Duration = Duration::from_millis(500);
/// How long a process may take to stop before it gets SIGTERM, and again before it gets SIGKILL.
const GRACE: Duration = Duration::from_secs(10);

/// Decides whether and when a process that died is started again.
#[derive(Clone, Copy, Debug, Default)]
struct RestartPolicy {
    early_crashes: u32,
    crashes_without_progress: u32,
    done: u64,
}

impl RestartPolicy {
    /// Handles a crash after an uptime of `lived`, when the run had completed `done` steps and
    /// evaluations. Returns the delay before the restart, or `None` to give up.
    fn died(&mut self, lived: Duration, done: u64) -> Option<Duration> {
        if done != self.done {
            (self.done, self.crashes_without_progress) = (done, 0);
        }
        self.crashes_without_progress += 1;
        if self.crashes_without_progress >= MAX_CRASHES_WITHOUT_PROGRESS {
            return None;
        }
        if lived >= EARLY_CRASH_WINDOW {
            self.early_crashes = 0;
            return Some(BACK_OFF);
        }
        self.early_crashes += 1;
        let pause = BACK_OFF * 2u32.pow(self.early_crashes - 1);
        (self.early_crashes < MAX_EARLY_CRASHES).then_some(pause)
    }
}

/// A process to keep running. The type doesn't implement `Debug`, because its access token is a
/// secret.
pub(crate) struct ProcessSpec {
    pub(crate) name: String,
    /// This is called for every restart, because the binary may have been replaced in between.
    pub(crate) program: fn() -> std::io::Result<std::process::Command>,
    pub(crate) args: Vec<String>,
    /// The process's access token, or the shared secret if the process is both a learner and a
    /// worker. The value is passed in an environment variable, never as an argument.
    pub(crate) token: Option<String>,
    pub(crate) log: PathBuf,
    /// The number of CPU threads that the process may use now. It reads them from its standard input.
    pub(crate) thread_share: Option<watch::Receiver<usize>>,
}

#[derive(Clone, Debug)]
pub(crate) struct ProcessExit {
    pub(crate) name: String,
    /// The process's own error message, or else how it ended.
    pub(crate) cause: String,
    pub(crate) kind: ExitKind,
}

#[derive(Clone, Debug)]
pub(crate) enum ExitKind {
    /// The process died and is started again. The string tells the user so.
    Restarted(String),
    /// The process keeps crashing or computes wrong results, and won't be restarted. The message includes the end of its log.
    GivenUp(String),
    /// This is the last report about every process, whatever has ended it.
    Ended,
}

#[derive(Debug)]
struct Supervised {
    task: JoinHandle<()>,
    ending: CancellationToken,
}

/// Restarts crashed processes until shutdown. Clones share their processes.
#[derive(Clone, Debug)]
pub(crate) struct Supervisor {
    processes: Arc<Mutex<BTreeMap<String, Supervised>>>,
    exits: mpsc::UnboundedSender<ProcessExit>,
    status: watch::Receiver<Arc<RunStatus>>,
    /// Cancelled when processes should no longer be restarted.
    ending: CancellationToken,
    /// Cancelled when processes must end without delay.
    now: CancellationToken,
}

impl Supervisor {
    /// The exits of processes are reported to `exits`. `status` is used to track the run's progress.
    pub(crate) fn new(
        exits: mpsc::UnboundedSender<ProcessExit>,
        status: watch::Receiver<Arc<RunStatus>>,
    ) -> Self {
        Self {
            processes: Arc::default(),
            exits,
            status,
            ending: CancellationToken::new(),
            now: CancellationToken::new(),
        }
    }

    fn processes(&self) -> MutexGuard<'_, BTreeMap<String, Supervised>> {
        self.processes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// An earlier process of the same name must have been reported as [`ExitKind::Ended`].
    pub(crate) fn start(&self, role: ProcessSpec) {
        let name = role.name.clone();
        let ending = self.ending.child_token();
        let (supervisor, own_ending) = (self.clone(), ending.clone());
        let task = threads::spawn(async move {
            let cause = supervisor.keep_running(&role, &own_ending).await;
            supervisor.report(&role, &cause, ExitKind::Ended);
        });
        self.processes().insert(name, Supervised { task, ending });
    }

    /// Stops restarting processes that exit.
    pub(crate) fn expect_end(&self) {
        self.ending.cancel();
    }

    /// Stops restarting one process. If it doesn't exit soon, it gets SIGTERM and then SIGKILL.
    pub(crate) fn expect_end_of(&self, name: &str) {
        if let Some(process) = self.processes().get(name) {
            process.ending.cancel();
        }
    }

    /// Waits for all processes, which must already have received a stop command. Slow ones get
    /// SIGTERM and then SIGKILL. With `at_once`, SIGTERM is sent immediately.
    pub(crate) async fn end(self, at_once: bool) {
        self.ending.cancel();
        if at_once {
            self.now.cancel();
        }
        let processes = std::mem::take(&mut *self.processes());
        for process in processes.into_values() {
            let _ = process.task.await;
        }
    }

    fn report(&self, role: &ProcessSpec, cause: &str, kind: ExitKind) {
        let _ = self.exits.send(ProcessExit {
            name: role.name.clone(),
            cause: cause.to_owned(),
            kind,
        });
    }

    /// Returns the cause of the process's last exit.
    async fn keep_running(&self, role: &ProcessSpec, ending: &CancellationToken) -> String {
        let mut policy = RestartPolicy::default();
        let mut cause = "it was told to exit".to_owned();
        while !ending.is_cancelled() {
            let (started, kills) = (Instant::now(), memory_kills());
            let exit = match spawn(role) {
                Ok(mut child) => tokio::select! {
                    biased;
                    exit = child.wait() => exit.map_err(|error| format!("can't be waited for: {error}")),
                    () = ending.cancelled() => {
                        end(&mut child, &self.now).await;
                        break;
                    }
                },
                Err(error) => Err(format!("Tina's binary can't be started: {error}")),
            };
            let code = exit.as_ref().ok().and_then(ExitStatus::code);
            let end = match exit {
                Ok(status) => describe(status, memory_kills() > kills),
                Err(error) => error,
            };
            cause = own_error(role, code).unwrap_or_else(|| end.clone());

            // A restart would fail again, while the run went on with fewer GPUs.
            if code == Some(WRONG_RESULTS_EXIT_STATUS.into()) {
                self.report(role, &cause, ExitKind::GivenUp(wrong_results(role)));
                break;
            }
            if ending.is_cancelled() || has_left(&self.status.borrow(), &role.name) {
                break;
            }

            let (name, lived) = (&role.name, started.elapsed());
            let note = format!("{name} ended after {:.1} s: {end}", lived.as_secs_f64());
            tracing::warn!("{note}");
            // An error is ignored, because the run doesn't depend on its log.
            let _ = open_log(&role.log).and_then(|mut log| writeln!(log, "[supervisor] {note}"));
            let done = done(&self.status.borrow());
            let Some(pause) = policy.died(lived, done) else {
                let text = keeps_crashing(role, policy, &end);
                self.report(role, &cause, ExitKind::GivenUp(text));
                break;
            };
            let text = format!("{note}; it was started again");
            self.report(role, &cause, ExitKind::Restarted(text));
            ending.run_until_cancelled(sleep(pause)).await;
        }
        cause
    }
}

/// Returns the message that a process has printed last, if its exit code says that it has failed.
fn own_error(role: &ProcessSpec, code: Option<i32>) -> Option<String> {
    if code != Some(1) && code != Some(WRONG_RESULTS_EXIT_STATUS.into()) {
        return None;
    }
    let lines = format!("\n{}", last_lines(&role.log));
    let (_, error) = lines.rsplit_once("\nerror: ")?;
    Some(Vec::from_iter(error.split_whitespace()).join(" "))
}

fn keeps_crashing(role: &ProcessSpec, policy: RestartPolicy, end: &str) -> String {
    let how_often = if policy.crashes_without_progress >= MAX_CRASHES_WITHOUT_PROGRESS {
        format!("{MAX_CRASHES_WITHOUT_PROGRESS} times without completing a step in between")
    } else {
        let seconds = EARLY_CRASH_WINDOW.as_secs();
        format!("{MAX_EARLY_CRASHES} times in a row within {seconds} s of its start")
    };
    let (name, log, lines) = (&role.name, role.log.display(), last_lines(&role.log));
    format!("{name} died {how_often} ({end}); the end of {log}:\n{lines}")
}

fn wrong_results(role: &ProcessSpec) -> String {
    let (log, lines) = (role.log.display(), last_lines(&role.log));
    format!(
        "the device of {} computes wrong results; the end of {log}:\n{lines}",
        role.name
    )
}

/// Describes how a process ended. `out_of_memory` means that the kernel's OOM killer was triggered
/// while the process ran.
fn describe(status: ExitStatus, out_of_memory: bool) -> String {
    if out_of_memory && status.signal() == Some(Signal::KILL.as_raw()) {
        return format!(
            "{status}: the memory of this machine, container or job ran out. Add memory, or lower \
             learner.memory_mb or rollout.kv_memory_mb"
        );
    }
    status.to_string()
}

/// Whether this worker was stopped deliberately. Users scale down by stopping workers, so such a
/// worker isn't restarted.
fn has_left(status: &RunStatus, worker_id: &str) -> bool {
    let mut workers = status.workers.iter();
    workers.any(|worker| worker.worker_id == worker_id && worker.state_code() == WorkerState::Left)
}

fn done(status: &RunStatus) -> u64 {
    status.step + status.evals.len() as u64
}

fn spawn(role: &ProcessSpec) -> std::io::Result<Child> {
    if let Some(folder) = role.log.parent() {
        std::fs::create_dir_all(folder)?;
    }
    let log = open_log(&role.log)?;
    let mut command = Command::from((role.program)()?);
    command
        .args(&role.args)
        .args(["--exit-with-parent", &std::process::id().to_string()])
        .envs(tina_base::variables::for_child())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // A Ctrl-C at the terminal must only reach the coordinator, which then ends the other
        // processes in order.
        .process_group(0)
        .kill_on_drop(true);
    match &role.token {
        Some(token) => command.env(TOKEN_VARIABLE, token),
        None => command.env_remove(TOKEN_VARIABLE),
    };
    // The child must not inherit the coordinator's own certificate and key.
    for variable in [CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE] {
        command.env_remove(variable);
    }
    if std::env::var_os(INTERFACE_VARIABLE).is_none() {
        command.env(INTERFACE_VARIABLE, "lo");
    }

    let Some(share) = &role.thread_share else {
        return command.spawn();
    };
    let mut child = command.stdin(Stdio::piped()).spawn()?;
    if let Some(input) = child.stdin.take() {
        threads::spawn(send_thread_shares(share.clone(), input));
    }
    Ok(child)
}

/// Writes the current share and each later one as a line, until the process or the run is gone.
async fn send_thread_shares(mut share: watch::Receiver<usize>, mut input: ChildStdin) {
    loop {
        let line = format!("{}\n", *share.borrow_and_update());
        if input.write_all(line.as_bytes()).await.is_err() || share.changed().await.is_err() {
            return;
        }
    }
}

async fn end(child: &mut Child, now: &CancellationToken) {
    tokio::select! {
        outcome = timeout(GRACE, child.wait()) => if outcome.is_ok() { return },
        () = now.cancelled() => {}
    }
    let patience = if now.is_cancelled() {
        GRACE / 10
    } else {
        GRACE
    };
    let pid = child.id().and_then(|id| Pid::from_raw(id as i32));
    if let Some(pid) = pid
        && kill_process(pid, Signal::TERM).is_ok()
        && timeout(patience, child.wait()).await.is_ok()
    {
        return;
    }
    if let Err(error) = child.kill().await {
        tracing::warn!("a process can't be killed: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_out_of_memory_kill_suggests_the_memory_setting() {
        let killed = ExitStatus::from_raw(9);
        assert!(describe(killed, true).contains("learner.memory_mb"));
        for (status, out_of_memory) in [(killed, false), (ExitStatus::from_raw(0), true)] {
            assert_eq!(describe(status, out_of_memory), status.to_string());
        }
    }

    #[test]
    fn three_early_crashes_in_a_row_stop_restarts_and_a_long_uptime_resets_the_count() {
        let mut policy = RestartPolicy::default();
        let quick = Duration::from_secs(1);
        assert_eq!(policy.died(quick, 0), Some(BACK_OFF));
        assert_eq!(policy.died(quick, 0), Some(2 * BACK_OFF));
        assert_eq!(policy.died(EARLY_CRASH_WINDOW, 0), Some(BACK_OFF));
        // A completed step doesn't reset the count of crashes that happened shortly after startup.
        assert_eq!(policy.died(quick, 1), Some(BACK_OFF));
        assert_eq!(policy.died(quick, 1), Some(2 * BACK_OFF));
        assert_eq!(policy.died(quick, 1), None);
    }

    #[test]
    fn repeated_crashes_without_a_completed_step_stop_restarts() {
        let mut policy = RestartPolicy::default();
        for step in 0..10 {
            for _ in 1..MAX_CRASHES_WITHOUT_PROGRESS {
                assert_eq!(policy.died(2 * EARLY_CRASH_WINDOW, step), Some(BACK_OFF));
            }
        }
        assert_eq!(policy.died(2 * EARLY_CRASH_WINDOW, 9), None);
    }

    /// Returns the status of a run that makes no progress.
    fn no_step() -> watch::Receiver<Arc<RunStatus>> {
        watch::channel(Arc::default()).1
    }

    fn shell(folder: &std::path::Path, script: &str) -> ProcessSpec {
        ProcessSpec {
            name: "role".into(),
            program: || Ok(std::process::Command::new("/bin/sh")),
            args: vec!["-c".into(), script.into()],
            token: Some("secret".into()),
            log: folder.join("logs/role.log"),
            thread_share: None,
        }
    }

    #[tokio::test]
    async fn a_process_that_won_t_live_is_reported_with_the_end_of_its_log() {
        let folder = tempfile::tempdir().unwrap();
        let (exited, mut exits) = mpsc::unbounded_channel();
        let role = shell(folder.path(), "echo token=$TINA_TOKEN >&2; exit 7");
        let supervisor = Supervisor::new(exited, no_step());
        supervisor.start(role);
        let mut restarts = 0;
        let text = loop {
            match timeout(Duration::from_secs(20), exits.recv())
                .await
                .unwrap()
                .unwrap()
                .kind
            {
                ExitKind::Restarted(_) => restarts += 1,
                ExitKind::GivenUp(text) => break text,
                ExitKind::Ended => panic!("nobody was told why"),
            }
        };
        assert_eq!(restarts, MAX_EARLY_CRASHES - 1);
        assert!(
            text.contains("exit status: 7") && text.contains("token=secret"),
            "{text}"
        );
        supervisor.end(false).await;
    }

    #[tokio::test]
    async fn a_process_that_ignores_its_orders_is_killed_at_the_end() {
        let folder = tempfile::tempdir().unwrap();
        let (exited, _exits) = mpsc::unbounded_channel();
        let role = shell(
            folder.path(),
            "trap '' TERM; echo ready; while :; do sleep 0.1; done",
        );
        let log = role.log.clone();
        let supervisor = Supervisor::new(exited, no_step());
        supervisor.start(role);
        while !std::fs::read_to_string(&log)
            .unwrap_or_default()
            .contains("ready")
        {
            sleep(Duration::from_millis(20)).await;
        }

        // In virtual time, only the supervisor's own timeouts count, and not the machine's load.
        #[allow(clippy::disallowed_methods, reason = "a test may pause the clock")]
        tokio::time::pause();
        let began = tokio::time::Instant::now();
        supervisor.end(true).await;
        assert!(began.elapsed() < GRACE);
    }
}
