//! One running sandbox, and the messages to and from it.

use std::{process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use crate::{bubblewrap::Bubblewrap, interpreter::Interpreter};

const BOOTSTRAP: &str = include_str!("runner/bootstrap.py");
/// A program may print 16 MiB, and JSON needs up to six bytes for each of them.
const MAX_REPORT_BYTES: u64 = 100 << 20;
const MAX_ERROR_BYTES: u64 = 1 << 16;
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// The whole environment of the code. A fixed hash seed makes the order of sets reproducible, and
/// the other variables keep libraries from reserving memory for each core.
const VARIABLES: [(&str, &str); 6] = [
    ("HOME", "/tmp"),
    ("PYTHONHASHSEED", "0"),
    ("PYTHONUTF8", "1"),
    ("MALLOC_ARENA_MAX", "1"),
    ("OMP_NUM_THREADS", "1"),
    ("OPENBLAS_NUM_THREADS", "1"),
];

/// A line of the runner's output. `runner/main.py` says which fields come together.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) test: Option<String>,
    pub(crate) stdout: String,
    pub(crate) error: Option<String>,
    pub(crate) timed_out: bool,
    pub(crate) broken: Option<String>,
    pub(crate) done: bool,
}

/// Dropping a session kills its processes.
pub(crate) struct Session {
    child: Child,
    stdout: BufReader<ChildStdout>,
    /// The bytes that are sent before the next report is read.
    queued: Vec<u8>,
    /// The working folder of code that runs without isolation.
    _folder: Option<TempDir>,
}

impl Session {
    pub(crate) fn start(
        interpreter: &Interpreter,
        bubblewrap: Option<&Bubblewrap>,
    ) -> Result<Self, String> {
        let failed = |error: std::io::Error| format!("the sandbox can't be started: {error}");
        let (mut command, folder) = match bubblewrap {
            Some(bubblewrap) => (bubblewrap.command(interpreter), None),
            None => {
                let folder = tempfile::tempdir().map_err(failed)?;
                let mut command = Command::new(&interpreter.executable);
                command.current_dir(&folder);
                (command, Some(folder))
            }
        };
        let mut child = command
            .args([
                "-S",
                "-B",
                "-c",
                BOOTSTRAP,
                &interpreter.runner.len().to_string(),
            ])
            .env_clear()
            .envs(VARIABLES)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(failed)?;
        let stdout = child
            .stdout
            .take()
            .ok_or("the sandbox has no standard output")?;
        Ok(Self {
            child,
            stdout: BufReader::new(stdout),
            queued: interpreter.runner.clone(),
            _folder: folder,
        })
    }

    /// Adds a message in the format of `runner/channel.py`.
    pub(crate) fn queue(&mut self, message: &Value) {
        let text = message.to_string();
        self.queued.extend((text.len() as u64).to_le_bytes());
        self.queued.extend(text.bytes());
    }

    pub(crate) async fn next_report(&mut self) -> Result<Report, String> {
        let queued = std::mem::take(&mut self.queued);
        let mut line = Vec::new();
        if let Some(stdin) = &mut self.child.stdin
            && stdin.write_all(&queued).await.is_ok()
        {
            let mut limited = (&mut self.stdout).take(MAX_REPORT_BYTES);
            limited
                .read_until(b'\n', &mut line)
                .await
                .map_err(|error| error.to_string())?;
        }
        match serde_json::from_slice(&line) {
            Ok(report) => Ok(report),
            Err(_) => Err(self.last_error().await),
        }
    }

    /// Ends the sandbox, and returns the last line of its error output.
    async fn last_error(&mut self) -> String {
        self.kill();
        let mut errors = Vec::new();
        if let Some(stderr) = self.child.stderr.take() {
            let _ = stderr.take(MAX_ERROR_BYTES).read_to_end(&mut errors).await;
        }
        let errors = String::from_utf8_lossy(&errors);
        errors
            .lines()
            .last()
            .unwrap_or("it ended without a result")
            .to_owned()
    }

    /// Lets the runner end by itself, so that each process is reaped by its parent. Killed ones would
    /// stay as zombies in a container without an init process.
    pub(crate) async fn end(mut self) {
        // Waiting closes the standard input.
        let _ = timeout(END_TIMEOUT, self.child.wait()).await;
    }

    fn kill(&self) {
        // A process that has been waited for has no id, so no other group can be hit.
        if let Some(group) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.kill();
    }
}
