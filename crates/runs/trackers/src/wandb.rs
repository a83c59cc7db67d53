//! Logs to Weights & Biases through its own Python client, which runs in a child process.
//! `wandb_client.py` is that program, and describes the messages.

use std::{fs::File, io, path::PathBuf, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, json};
use tina_base::{
    device::{PYTHON_VARIABLE, python},
    digest::{hex, sha256},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use super::{
    Outcome, TrackedRun, TrackerError,
    public_config::public_config,
    records::{Logged, Record},
};

/// `python -c` looks for modules in the current folder first. The first line prevents that, because
/// a user's `queue.py` or `wandb.py` there would replace the real module.
const PROGRAM: &str = concat!(
    "import sys; sys.path[:] = filter(None, sys.path)\n",
    include_str!("wandb_client.py")
);
const LOG_FILE: &str = "logs/wandb.log";
/// This is longer than the 90 s after which the client gives up connecting, with a better message.
const CALL_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the process may take to exit after the W&B run has finished.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(super) enum WandbError {
    #[error(
        "{0} has no package wandb: run `{0} -m pip install wandb`, or set {PYTHON_VARIABLE} to a \
         Python that has it"
    )]
    NotInstalled(PathBuf),
    #[error(
        "W&B's client needs Python, but {0} can't be started ({1}): set {PYTHON_VARIABLE} to a \
         Python that has the package wandb"
    )]
    NoPython(PathBuf, #[source] io::Error),
    #[error("{0}")]
    Client(String),
    #[error("its client has exited; see {LOG_FILE} in the run's folder")]
    Exited,
    #[error("its client didn't respond for {} s", CALL_TIMEOUT.as_secs())]
    TimedOut,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply<T> {
    Result(T),
    Error(String),
    NotInstalled,
}

impl<T: DeserializeOwned> Reply<T> {
    fn parse(line: &[u8]) -> Result<T, WandbError> {
        match serde_json::from_slice(line) {
            Ok(Self::Result(result)) => Ok(result),
            Ok(Self::Error(message)) => Err(WandbError::Client(message)),
            Ok(Self::NotInstalled) => Err(WandbError::NotInstalled(python())),
            Err(_) => Err(WandbError::Exited),
        }
    }
}

#[derive(Deserialize)]
struct Opened {
    /// Where the user finds the run.
    note: String,
    /// The last step and the last evaluation that W&B's server has.
    last_step: Option<u64>,
    last_eval: Option<u64>,
}

/// Looks for the package without importing it, which would take seconds.
pub(super) fn check_installed() -> Result<(), WandbError> {
    let mut command = std::process::Command::new(python());
    let output = command.args(["-c", PROGRAM, "--check"]).output();
    let output = output.map_err(|error| WandbError::NoPython(python(), error))?;
    match Reply::<IgnoredAny>::parse(&output.stdout) {
        Ok(_) => Ok(()),
        Err(_) => Err(WandbError::NotInstalled(python())),
    }
}

/// The process that logs to one W&B run. Dropping it kills the process and its group. W&B's service
/// runs outside that group, and exits when it notices that its parent is gone.
pub(super) struct WandbRun {
    child: Child,
    group: Option<Pid>,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
}

impl WandbRun {
    /// Creates or continues the run's W&B run, and returns what that has.
    pub(super) async fn open(run: &TrackedRun) -> Result<(Self, Logged), TrackerError> {
        let path = run.folder.join(LOG_FILE);
        let log = File::options().create(true).append(true).open(&path);
        let log = log.map_err(|source| TrackerError::File { path, source })?;
        let mut client = Self::start(log)?;

        let journal = &run.journal;
        let identity = journal.read(|reader| Ok((reader.run_id()?, reader.forks()?)));
        let (run_id, forks) = identity.await?;
        let progress = journal.read(|reader| Ok((reader.steps_done()?, reader.evals()?)));
        let (steps_done, evals) = progress.await?;

        let mut config = public_config(&run.config);
        if let Some(fork) = forks.last() {
            let origin = json!({"parent": fork.parent, "step": fork.step});
            config.insert("fork".to_owned(), origin);
        }
        let request = json!({
            "call": "open",
            "id": wandb_id(&run_id),
            "name": run.config.run.name,
            "folder": run.folder.to_string_lossy(),
            "config": config,
        });
        let opened: Opened = client.call(&request).await?;
        run.note(opened.note);

        // W&B is ahead of a run that was restored from an older snapshot. Those steps are repeated.
        let last_step = opened.last_step.unwrap_or(0).min(steps_done);
        let evals = evals.iter().map(|record| record.step);
        let logged = Logged {
            next_step: last_step + 1,
            evals: evals
                .filter(|step| Some(*step) <= opened.last_eval)
                .collect(),
        };
        Ok((client, logged))
    }

    fn start(log: File) -> Result<Self, WandbError> {
        let mut child = Command::new(python())
            .args(["-c", PROGRAM])
            .envs(tina_base::variables::for_child())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            // Ctrl-C must not reach the client, because a run finishes its step before it stops.
            .process_group(0)
            .spawn()
            .map_err(|error| WandbError::NoPython(python(), error))?;
        let (Some(requests), Some(replies)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(WandbError::Exited);
        };
        Ok(Self {
            group: child.id().and_then(|id| Pid::from_raw(id as i32)),
            child,
            requests,
            replies: BufReader::new(replies),
        })
    }

    pub(super) async fn log(&mut self, records: &[Record]) -> Result<(), WandbError> {
        let row = |record: &Record| {
            let id = record.id();
            json!({"kind": id.kind, "step": id.step, "scalars": record.scalars()})
        };
        let rows: Vec<Value> = records.iter().map(row).collect();
        let request = json!({"call": "log", "rows": rows});
        let _: IgnoredAny = self.call(&request).await?;
        Ok(())
    }

    /// Returns when the client has uploaded everything.
    pub(super) async fn finish(mut self, outcome: Outcome) -> Result<(), WandbError> {
        let exit_code = u8::from(outcome != Outcome::Succeeded);
        let request = json!({"call": "finish", "exit_code": exit_code});
        let _: IgnoredAny = self.call(&request).await?;
        let _ = timeout(EXIT_TIMEOUT, self.child.wait()).await;
        Ok(())
    }

    async fn call<T: DeserializeOwned>(&mut self, request: &Value) -> Result<T, WandbError> {
        let request = format!("{request}\n");
        let mut line = Vec::new();
        let exchange = async {
            // A process that has exited may have left its reason, so the reply is read in any case.
            let _ = self.requests.write_all(request.as_bytes()).await;
            let _ = self.replies.read_until(b'\n', &mut line).await;
        };
        let exchanged = timeout(CALL_TIMEOUT, exchange).await;
        exchanged.map_err(|_| WandbError::TimedOut)?;
        Reply::parse(&line)
    }
}

impl Drop for WandbRun {
    fn drop(&mut self) {
        if let Some(group) = self.group {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Derives W&B's ID from Tina's, which a resumed run keeps, and a fork or an overwriting run
/// doesn't. It is hashed, because W&B restricts the length and the characters.
fn wandb_id(run_id: &str) -> String {
    hex(&sha256(run_id.as_bytes()))[..16].to_owned()
}
