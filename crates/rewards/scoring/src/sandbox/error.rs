//! Why a sandbox can't be opened, or gives no result for a completion.

use std::{io, time::Duration};

/// Why code can't be run as a reward's keys ask.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Interpreter(#[from] InterpreterError),
    #[error("bubblewrap (bwrap) isn't installed")]
    NoBubblewrap,
    /// The text is bubblewrap's own message.
    #[error("bubblewrap can't create a sandbox ({0})")]
    NoNamespaces(String),
    #[error(transparent)]
    SelfTest(#[from] SelfTestError),
}

#[derive(Debug, thiserror::Error)]
#[error("the Python interpreter {command} can't be used: {source}")]
pub struct InterpreterError {
    pub(super) command: String,
    pub(super) source: InspectError,
}

/// Why an interpreter hasn't described its installation.
#[derive(Debug, thiserror::Error)]
pub(super) enum InspectError {
    #[error("it doesn't respond")]
    Silent,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{stderr}")]
    NoOutput { stderr: String },
    #[error(transparent)]
    InvalidOutput(#[from] serde_json::Error),
}

/// Why a solution that is known to be correct hasn't passed.
#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    #[error("a correct solution fails: {first_failure}")]
    Failed { first_failure: String },
    #[error(transparent)]
    Run(ExecutionError),
}

/// Why nothing is known about the code of a completion.
#[derive(Debug, thiserror::Error)]
pub enum ExecutionError {
    /// The row's tests are at fault, so trying again is useless.
    #[error(transparent)]
    Tests(#[from] TestsError),
    #[error("the sandbox failed: {0}")]
    Sandbox(#[from] SessionError),
    #[error("the sandbox failed: no result after {} s", .0.as_secs())]
    Silent(Duration),
}

/// Why the tests of a row can't run.
#[derive(Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TestsError {
    /// The row has no tests in a known format.
    #[error(transparent)]
    Unreadable(#[from] tina_data::ReadTestsError),
    /// The runner has reported this, for example for a missing package.
    #[error("{reason}")]
    Broken { reason: String },
    #[error("the tests have no assertion or test function that runs")]
    NothingRuns,
}

/// A failure of a running sandbox that isn't due to the solution or to its tests.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("it can't be started: {0}")]
    Start(#[source] io::Error),
    #[error(transparent)]
    Read(io::Error),
    /// `last_error` is the last line of the error output.
    #[error("{}", .last_error.as_deref().unwrap_or("it ended without a result"))]
    Ended { last_error: Option<String> },
    /// The runner has raised this exception.
    #[error("{reason}")]
    Crashed { reason: String },
    #[error("the runner was killed")]
    Killed,
    #[error("the runner's reports are out of order")]
    OutOfOrder,
}
