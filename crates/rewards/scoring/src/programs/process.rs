//! One process of a program, and the lines to and from it.

use std::{io, path::Path, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tina_base::token::TOKEN_VARIABLE;
use tina_run::logs::open_log;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::{Instant, timeout},
};

use super::{
    ProgramResponse, ProgramSpec, error::ProcessFailure, relay::StderrRelay,
    response::parse_response,
};

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// A response for a whole step may be longer by this much for each completion's reason and metrics.
const BYTES_PER_COMPLETION: usize = 16 << 10;
/// How long a process may take to exit once there are no more requests.
const GRACE: Duration = Duration::from_secs(1);

/// One process of the program. Dropping it kills the whole process group.
pub(super) struct Process {
    child: Child,
    /// The sequence number of this process within its pool.
    pub(super) number: usize,
    /// The process group, which this process leads.
    group: Option<Pid>,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    started: Instant,
    has_announced_start: bool,
    pub(super) answered: bool,
    _relay: Option<StderrRelay>,
}

impl Process {
    pub(super) fn start(spec: &ProgramSpec, number: usize) -> io::Result<Self> {
        let variables = spec.variables.iter();
        let variables =
            variables.map(|(name, value)| (*name, value.replace("{process}", &number.to_string())));
        let (program, args) = spec
            .command
            .split_first()
            .ok_or_else(|| io::Error::other("the command is empty"))?;
        let mut relay = None;
        let stderr = match &spec.log {
            Some(path) => open_log(path)?.into(),
            None => {
                let (started, stderr) = StderrRelay::start()?;
                relay = Some(started);
                stderr
            }
        };

        let mut command = Command::from(process_in(&spec.files.working_folder, program));
        if let Some(inherited) = &spec.inherited {
            command.env_clear().envs(inherited.iter().cloned());
            command.env_remove(TOKEN_VARIABLE);
        }
        let mut child = command
            .args(args)
            .envs(variables)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("it has no standard input or output"));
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
            _relay: relay,
        })
    }

    /// Returns what remains of the startup timeout. It is added to the time for a process's first
    /// response.
    pub(super) fn start_time_left(&self, spec: &ProgramSpec) -> Duration {
        if self.answered || self.has_announced_start {
            Duration::ZERO
        } else {
            spec.start_timeout.saturating_sub(self.started.elapsed())
        }
    }

    /// Reads the line with which the process announces its start, if it has one. Returns `None` after
    /// a timeout.
    pub(super) async fn wait_for_start(
        &mut self,
        spec: &ProgramSpec,
    ) -> Option<Result<(), ProcessFailure>> {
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

    /// Sends a request and reads the response.
    pub(super) async fn request(
        &mut self,
        id: u64,
        mut request: Value,
        batch: Option<usize>,
    ) -> Result<Vec<ProgramResponse>, ProcessFailure> {
        if let Value::Object(fields) = &mut request {
            fields.insert("id".to_owned(), id.into());
        }
        let line = format!("{request}\n");
        let stdin = self.stdin.as_mut().ok_or(ProcessFailure::NoStdin)?;
        let written = stdin.write_all(line.as_bytes()).await;
        written.map_err(|error| ProcessFailure::Write(error.into()))?;

        loop {
            let line = self.read_line(response_limit(batch)).await?;
            // Duplicate responses to earlier requests are skipped.
            if let Some(answer) = parse_response(&line, id, batch)? {
                self.answered = true;
                return Ok(answer);
            }
        }
    }

    /// Waits until the process exits.
    pub(super) async fn exit(&mut self) -> ProcessFailure {
        match self.child.wait().await {
            Ok(status) => ProcessFailure::Exited(status),
            Err(error) => ProcessFailure::Wait(error.into()),
        }
    }

    /// Whether the process exits successfully within the grace period.
    pub(super) async fn exited_cleanly(&mut self) -> bool {
        let ended = timeout(GRACE, self.child.wait()).await;
        matches!(ended, Ok(Ok(status)) if status.success())
    }

    async fn read_line(&mut self, max_bytes: usize) -> Result<Vec<u8>, ProcessFailure> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stdout).take(max_bytes as u64 + 1);
        let read = limited.read_until(b'\n', &mut line).await;
        read.map_err(|error| ProcessFailure::Read(error.into()))?;

        if line.pop_if(|last| *last == b'\n').is_some() {
            Ok(line)
        } else if line.len() > max_bytes {
            Err(ProcessFailure::TooLong { max_bytes })
        } else {
            Err(ProcessFailure::NoResponse)
        }
    }

    /// Closes stdin and gives the process time to exit.
    pub(super) async fn end(mut self) {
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

/// Prepares a process for the user's code. It runs in `folder`, or in the current folder if that is empty.
pub(crate) fn process_in(folder: &Path, program: &str) -> std::process::Command {
    let mut command = if program.contains('/') {
        std::process::Command::new(folder.join(program))
    } else {
        std::process::Command::new(program)
    };
    if !folder.as_os_str().is_empty() {
        command.current_dir(folder);
    }
    command.env_remove(TOKEN_VARIABLE);
    command
}

fn response_limit(batch: Option<usize>) -> usize {
    MAX_RESPONSE_BYTES + BYTES_PER_COMPLETION * batch.unwrap_or(0)
}
