//! A worker's state with its cause, as status reports show it.

use std::{fmt, time::Duration};

use tina_proto::v1::WorkerState;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum WorkerCondition<'a> {
    Loading,
    Syncing,
    /// The worker has reported this error for the current adapter.
    SyncFailed(&'a str),
    /// The worker takes this long to load an adapter, which is longer than a step.
    SyncingSlowly(Duration),
    Ready,
    Unresponsive,
    Failing {
        in_a_row: u32,
        last_error: &'a str,
    },
    Refused(&'a str),
    Draining,
    Standby,
    Left,
    Lost(&'a str),
}

impl WorkerCondition<'_> {
    pub(crate) fn state(self) -> WorkerState {
        match self {
            Self::Loading => WorkerState::Loading,
            Self::Syncing | Self::SyncFailed(_) | Self::SyncingSlowly(_) => WorkerState::Syncing,
            Self::Ready => WorkerState::Ready,
            Self::Unresponsive => WorkerState::Unresponsive,
            Self::Failing { .. } => WorkerState::Failing,
            Self::Refused(_) => WorkerState::Refused,
            Self::Draining => WorkerState::Draining,
            Self::Standby => WorkerState::Standby,
            Self::Left => WorkerState::Left,
            Self::Lost(_) => WorkerState::Lost,
        }
    }
}

impl fmt::Display for WorkerCondition<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.state().name())?;
        match self {
            Self::Loading
            | Self::Syncing
            | Self::Ready
            | Self::Draining
            | Self::Standby
            | Self::Left => Ok(()),
            Self::SyncFailed(reason) | Self::Refused(reason) | Self::Lost(reason) => {
                write!(out, ": {reason}")
            }
            Self::SyncingSlowly(load_time) => write!(
                out,
                ": fetching and loading an adapter takes it {:.1} s, longer than a step; it needs a \
                 faster connection, a lower lora.rank or a higher algorithm.max_staleness",
                load_time.as_secs_f64()
            ),
            Self::Unresponsive => out.write_str(": other workers get its samples"),
            Self::Failing {
                in_a_row,
                last_error,
            } => write!(
                out,
                ": {in_a_row} samples in a row failed; the last error was: {last_error}"
            ),
        }
    }
}
