//! The ways in which a program and its processes fail. The errors can be cloned, because every
//! waiting request receives them.

use std::{fmt, io, path::PathBuf, process::ExitStatus, sync::Arc, time::Duration};

/// A failure of a whole program, after which no request can succeed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProgramError {
    #[error(transparent)]
    Broken(Arc<BrokenProgram>),
    #[error("the run is shutting down")]
    ShuttingDown,
    #[error(
        "{program}: its processes have ended, and new ones would run other code, because {file} has changed. \
         Restore the file, or continue with the new code: `tina up CONFIG --resume` for a run, or else repeat \
         the command"
    )]
    Edited { program: String, file: String },
    #[error("the program's response is missing")]
    MissingResponse,
}

/// A program of which no process has ever responded.
#[derive(Debug, thiserror::Error)]
pub struct BrokenProgram {
    pub(super) name: String,
    pub(super) command: Vec<String>,
    /// The user's code that the command calls, if the command itself is Tina's.
    pub(super) wrapped: Option<String>,
    pub(super) working_folder: PathBuf,
    pub(super) source: StartFailure,
    pub(super) end_of_log: String,
}

impl fmt::Display for BrokenProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, source, .. } = self;
        match &self.wrapped {
            Some(code) => write!(f, "{name}: {code} {source}")?,
            None => write!(
                f,
                "{name}: the program `{}` {source}. Try running it manually in {}: it must \
                 read one JSON object per line from standard input, and for each one write and flush \
                 a line {{\"id\": ..., \"reward\": ...}}",
                self.command.join(" "),
                self.working_folder.display()
            )?,
        }
        f.write_str(&self.end_of_log)
    }
}

/// Why a program is considered broken. The message continues a sentence about the program.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartFailure {
    #[error("{source}; {processes} processes in a row failed to respond")]
    Repeated {
        source: ProcessFailure,
        processes: u32,
    },
    #[error(
        "failed to respond within {} s for startup (start_timeout_s) plus {} s for the request \
         (timeout_s)",
        .start_timeout.as_secs_f64(),
        .timeout.as_secs_f64()
    )]
    Silent {
        start_timeout: Duration,
        timeout: Duration,
    },
}

/// What a process did instead of responding. The message continues a sentence about the program.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ProcessFailure {
    #[error("can't be started: {0}")]
    Start(#[source] Arc<io::Error>),
    #[error("exited ({0})")]
    Exited(ExitStatus),
    #[error("exited ({0})")]
    Wait(#[source] Arc<io::Error>),
    #[error("has no standard input")]
    NoStdin,
    #[error("died: {0}")]
    Write(#[source] Arc<io::Error>),
    #[error("can't be read: {0}")]
    Read(#[source] Arc<io::Error>),
    #[error("responded with more than {max_bytes} bytes")]
    TooLong { max_bytes: usize },
    #[error("exited before responding")]
    NoResponse,
    /// `start` is the beginning of the line.
    #[error("{defect}: {start:?}")]
    InvalidResponse {
        defect: ResponseDefect,
        start: String,
    },
    #[error("took more than {} s", .0.as_secs_f64())]
    TimedOut(Duration),
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum ResponseDefect {
    #[error("responded with a line that is not a JSON object")]
    NotAnObject,
    #[error("responded without the id of the request ({expected})")]
    WrongId { expected: u64 },
    #[error("responded without a number, true, false or null as its reward")]
    NoReward,
    #[error("responded without \"rewards\", a list of {count} numbers or nulls")]
    NoRewards { count: usize },
}
