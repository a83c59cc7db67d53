//! One running sandbox, and the messages to and from it.

use std::{env, io, process::Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdout, Command},
};

use crate::sandbox::{SessionError, bubblewrap::Bubblewrap, interpreter::Interpreter};

const BOOTSTRAP: &str = include_str!("runner/bootstrap.py");
/// A program may print 16 MiB, and JSON needs up to six bytes for each of them.
const MAX_REPORT_BYTES: u64 = 100 << 20;
const MAX_ERROR_BYTES: u64 = 1 << 16;
/// The environment of the code. A fixed hash seed makes the order of sets reproducible, and the
/// other variables keep libraries from reserving memory for each core.
const VARIABLES: [(&str, &str); 7] = [
    ("HOME", "/tmp"),
    ("PYTHONHASHSEED", "0"),
    ("PYTHONUTF8", "1"),
    ("MALLOC_ARENA_MAX", "1"),
    ("MKL_NUM_THREADS", "1"),
    ("OMP_NUM_THREADS", "1"),
    ("OPENBLAS_NUM_THREADS", "1"),
];

/// A line of the runner's output.
#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum Report {
    /// The solution is about to be loaded, so it may be the cause of whatever follows.
    Started,
    /// The result of a test, or the failure of a step that prepares tests.
    Test {
        test: Option<String>,
        error: Option<String>,
    },
    /// What a program has done with one input.
    Output {
        stdout: String,
        error: Option<String>,
        timed_out: bool,
    },
    /// The tests themselves can't run.
    Broken { reason: String },
    /// The runner has raised an exception.
    Crashed { reason: String },
    /// This is the last report on a completion.
    Ended {
        is_complete: bool,
        is_reusable: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Idle,
    Busy,
    /// The runner ends by itself, because the last completion has left something behind.
    Ending,
}

/// Dropping a session ends its processes.
#[derive(Debug)]
pub(crate) struct Session {
    child: Child,
    stdout: BufReader<ChildStdout>,
    /// The bytes that are sent before the next report is read.
    queued: Vec<u8>,
    state: State,
    /// The working folder of code that runs without isolation.
    folder: Option<TempDir>,
}

impl Session {
    pub(crate) fn start(
        interpreter: &Interpreter,
        bubblewrap: Option<&Bubblewrap>,
        settings: &Value,
    ) -> io::Result<Self> {
        let library_path = env::join_paths(&interpreter.library_path).map_err(io::Error::other)?;
        let (mut command, folder) = match bubblewrap {
            Some(bubblewrap) => (bubblewrap.command(interpreter), None),
            None => {
                let folder = tempfile::tempdir()?;
                let mut command = Command::new(&interpreter.executable);
                command.current_dir(&folder);
                (command, Some(folder))
            }
        };
        command.env_clear().envs(VARIABLES);
        if !library_path.is_empty() {
            command.env("LD_LIBRARY_PATH", library_path);
        }

        let mut child = command
            .args(["-S", "-B", "-c", BOOTSTRAP])
            .arg(interpreter.runner.len().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut session = Self {
            child,
            stdout: BufReader::new(stdout),
            queued: interpreter.runner.clone(),
            state: State::Idle,
            folder,
        };
        session.queue(settings);
        Ok(session)
    }

    /// Makes the runner fork a process for one completion.
    pub(crate) fn begin(&mut self, job: &Value) {
        self.state = State::Busy;
        self.queued.push(b'\n');
        self.queue(job);
    }

    /// Adds a message in the format of `runner/channel.py`.
    pub(crate) fn queue(&mut self, message: &Value) {
        let text = message.to_string();
        self.queued.extend((text.len() as u64).to_le_bytes());
        self.queued.extend(text.bytes());
    }

    pub(crate) async fn next_report(&mut self) -> Result<Report, SessionError> {
        let queued = std::mem::take(&mut self.queued);
        if let Some(stdin) = &mut self.child.stdin {
            // A runner that has stopped reading may still have reported why.
            let _ = stdin.write_all(&queued).await;
        }

        let mut line = Vec::new();
        let mut limited = (&mut self.stdout).take(MAX_REPORT_BYTES);
        let read = limited.read_until(b'\n', &mut line).await;
        read.map_err(SessionError::Read)?;
        let Ok(report) = serde_json::from_slice(&line) else {
            let last_error = self.last_error().await;
            return Err(SessionError::Ended { last_error });
        };

        if let Report::Ended { is_reusable, .. } = report {
            self.state = if is_reusable {
                State::Idle
            } else {
                State::Ending
            };
        }
        Ok(report)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Idle
    }

    /// Ends the sandbox, and returns the last line of its error output.
    async fn last_error(&mut self) -> Option<String> {
        self.kill();
        let mut errors = Vec::new();
        if let Some(stderr) = self.child.stderr.take() {
            let _ = stderr.take(MAX_ERROR_BYTES).read_to_end(&mut errors).await;
        }
        let errors = String::from_utf8_lossy(&errors);
        errors.lines().last().map(str::to_owned)
    }

    fn kill(&self) {
        // A process that has been waited for has no id, so no other group can be hit.
        if let Some(group) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for Session {
    /// An idle runner ends when its input is closed, and then each process is reaped by its parent.
    /// Killed ones would stay as zombies in a container without an init process.
    fn drop(&mut self) {
        let has_strays = self.state == State::Ending && self.folder.is_some();
        if self.state == State::Busy || has_strays {
            self.kill();
        }
    }
}
