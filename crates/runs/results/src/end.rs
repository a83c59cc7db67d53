//! The reason why a run ended. Its state, wording and exit status are all defined here, so that
//! every command and the dashboard show it alike.

use std::{fmt, net::IpAddr};

use serde::{Deserialize, Serialize};
use tina_config::RunLimit;
use tina_proto::v1;

use crate::summary::EARLY_STOPPING_MESSAGE;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RunLifecycle {
    Running,
    Finished,
    /// The run ended before its last step, and can be resumed.
    Stopped,
    /// The run ended with an error.
    Failed,
    /// The run didn't shut down cleanly: it was killed, or its machine failed.
    Killed,
}

impl RunLifecycle {
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Finished => "finished",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Killed => "killed",
        }
    }
}

/// Who or what asked a run to stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopCause {
    Sigint,
    Sigterm,
    Sighup,
    /// A call of `Control.Stop`, with the caller's address.
    Operator(Option<IpAddr>),
    /// The Python script that drives the run.
    Script,
    /// The process that started the run, such as a sweep, has exited.
    ParentExit,
    /// The run has no record of the cause.
    #[default]
    Unknown,
}

impl fmt::Display for StopCause {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sigint => out.write_str("SIGINT (Ctrl-C)"),
            Self::Sigterm => out.write_str("SIGTERM"),
            Self::Sighup => out.write_str("SIGHUP (a closed terminal)"),
            Self::Operator(Some(address)) => write!(out, "an operator at {address}"),
            Self::Operator(None) => out.write_str("an operator"),
            Self::Script => out.write_str("its Python script"),
            Self::ParentExit => out.write_str("the exit of its parent process"),
            Self::Unknown => out.write_str("an unknown cause"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndReason {
    #[default]
    Finished,
    /// Early stopping (`eval.patience`).
    Patience,
    /// All completions were correct for `run.max_steps_without_signal` steps.
    Solved,
    /// The run reached the step of `--stop-after`.
    StopAfter,
    TimeLimit,
    CostLimit,
    Stopped(StopCause),
    /// There was no learning signal for `run.max_steps_without_signal` steps. The text says why.
    NoSignal(String),
    Failed(String),
    Killed,
}

impl EndReason {
    pub fn state(&self) -> RunLifecycle {
        match self {
            Self::Finished | Self::Patience | Self::Solved => RunLifecycle::Finished,
            Self::StopAfter | Self::TimeLimit | Self::CostLimit | Self::Stopped(_) => {
                RunLifecycle::Stopped
            }
            Self::NoSignal(_) | Self::Failed(_) => RunLifecycle::Failed,
            Self::Killed => RunLifecycle::Killed,
        }
    }

    /// Returns the exit status of `tina up`. A run that reaches a limit of its own has done what it
    /// was asked to, so a job scheduler must not restart it.
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Finished | Self::Patience | Self::Solved => 0,
            Self::StopAfter | Self::TimeLimit | Self::CostLimit => 0,
            Self::NoSignal(_) | Self::Failed(_) | Self::Killed => 1,
            Self::Stopped(_) => 3,
        }
    }

    /// Returns the name by which scripts know the reason.
    fn name(&self) -> &'static str {
        match self {
            Self::Finished => "finished",
            Self::Patience => "patience",
            Self::Solved => "solved",
            Self::StopAfter => "stop_after",
            Self::TimeLimit => "time_limit",
            Self::CostLimit => "cost_limit",
            Self::Stopped(StopCause::Sigint | StopCause::Sigterm | StopCause::Sighup) => "signal",
            Self::Stopped(StopCause::Operator(_)) => "operator",
            Self::Stopped(StopCause::Script) => "script",
            Self::Stopped(StopCause::ParentExit) => "parent_exit",
            Self::Stopped(StopCause::Unknown) => "unknown",
            Self::NoSignal(_) => "no_signal",
            Self::Failed(_) => "failed",
            Self::Killed => "killed",
        }
    }

    /// Returns the reason as a sentence with a capital letter and a full stop.
    pub fn sentence(&self) -> String {
        let mut text = self.to_string();
        if let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        text + "."
    }

    /// Returns the form that gRPC and all JSON outputs have.
    pub fn to_wire(&self) -> v1::RunEnd {
        v1::RunEnd {
            state: self.state().name().to_owned(),
            reason: self.name().to_owned(),
            message: self.to_string(),
            exit_status: self.exit_status().into(),
        }
    }

    /// Makes `status` that of a run that has ended for this reason.
    pub fn apply_to(&self, status: &mut v1::RunStatus) {
        let (phase, message) = match self.state() {
            RunLifecycle::Running | RunLifecycle::Finished => (v1::Phase::Done, self.to_string()),
            RunLifecycle::Failed => (v1::Phase::Failed, String::new()),
            RunLifecycle::Stopped | RunLifecycle::Killed => {
                let message = format!("{self}; --resume continues it{}", self.resume_condition());
                (v1::Phase::Stopped, message)
            }
        };
        status.phase = phase.into();
        status.message = message;
        status.error = self.error().unwrap_or_default().to_owned();
        status.remaining_seconds = 0.0;
        status.end = Some(self.to_wire());
    }

    /// Returns what must change before the run can be resumed, as the end of a sentence.
    pub fn resume_condition(&self) -> &'static str {
        match self {
            Self::TimeLimit | Self::CostLimit => " with a higher limit",
            Self::StopAfter => " without that option",
            _ => "",
        }
    }

    pub fn error(&self) -> Option<&str> {
        match self {
            Self::NoSignal(error) | Self::Failed(error) => Some(error),
            _ => None,
        }
    }
}

impl From<RunLimit> for EndReason {
    fn from(limit: RunLimit) -> Self {
        match limit {
            RunLimit::Time => Self::TimeLimit,
            RunLimit::Cost => Self::CostLimit,
        }
    }
}

impl fmt::Display for EndReason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Finished => out.write_str("all steps are done"),
            Self::Patience => out.write_str(EARLY_STOPPING_MESSAGE),
            Self::Solved => {
                out.write_str("all recent completions were correct (run.max_steps_without_signal)")
            }
            Self::StopAfter => out.write_str("the run reached the step of --stop-after"),
            Self::TimeLimit => out.write_str("the run reached its time limit (run.max_hours)"),
            Self::CostLimit => out.write_str("the run reached its cost limit (cost.budget_usd)"),
            Self::Stopped(StopCause::Unknown) => {
                out.write_str("the run ended before its last step")
            }
            Self::Stopped(cause) => write!(out, "the run was stopped by {cause}"),
            Self::NoSignal(error) | Self::Failed(error) => out.write_str(error.trim_end()),
            Self::Killed => out.write_str("the run was killed, or its machine went down"),
        }
    }
}
