//! Changes a run's workers on an operator's request, and reports how that goes. No worker is taken away
//! before its replacement can sample.
//!
//! - `scale` makes the local workers those of a list of devices, and `drain` retires one worker.
//! - `local` tracks the workers whose processes the coordinator supervises.
//! - [`crate::workers::duty`] has what a worker does while it is drained.

mod drain;
mod local;
mod scale;

use std::sync::Arc;

use tina_base::device::DeviceName;

use self::{drain::Drain, local::LocalWorkers, scale::Scale};
pub use self::{
    local::{LocalWorker, WorkerOrigin},
    scale::DeviceList,
};
use crate::{Command, Scheduler, StreamId};

/// Identifies an operator's call until it has its outcome.
pub type RequestId = u64;

#[derive(Clone, Debug)]
pub enum ScalingEvent {
    Scale(RequestId, DeviceList),
    /// The string is the id of the worker to drain.
    Drain(RequestId, String),
    /// A local process has exited by itself. The supervisor restarts it unless it is told to end it.
    ProcessCrashed {
        name: String,
        cause: String,
    },
    /// A local process is gone, and won't be restarted.
    ProcessEnded {
        name: String,
        cause: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScalingCommand {
    StartWorker {
        id: Arc<str>,
        device: DeviceName,
        /// How many local workers share the device's memory, including this one.
        workers_on_device: usize,
    },
    /// Stop restarting this local worker, and kill it if it doesn't exit soon.
    EndProcess(Arc<str>),
    /// Tell a drained worker to exit with success.
    Dismiss(StreamId),
    /// Show a line to the operator and among the run's events.
    Progress(RequestId, String),
    /// This is the last command for a request.
    Outcome(RequestId, Result<String, ScalingError>),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScalingError {
    #[error(
        "a list of {0} devices is not allowed; give 1 to {max}, one for each local worker",
        max = scale::MAX_LOCAL_WORKERS
    )]
    DeviceCount(usize),
    #[error("the run is stopping, so its workers stay as they are")]
    Stopping,
    #[error(
        "an earlier `tina control scale` or `drain` is still in progress; try again when it has ended"
    )]
    Busy,
    #[error(
        "only a training run of `tina up` with cluster.launch = true starts local workers. Add a \
         worker with `tina rollout-worker`, and remove one with `tina control drain`"
    )]
    NoLocalWorkers,
    #[error("no worker {id} is connected; `tina status` lists the workers")]
    UnknownWorker { id: String },
    #[error(
        "no other worker can sample, so the run would stall without {id}. Add a worker first, or \
         pause the run and wait until it is paused"
    )]
    LastWorker { id: String },
    #[error(
        "worker {id} disconnected before it was told to exit. Other workers get its samples, and \
         it is told to exit if it reconnects"
    )]
    Disconnected { id: String },
    #[error("{}. No worker was retired, and {workers}", .failures.join("; "))]
    NotReady {
        failures: Vec<String>,
        /// A sentence that lists the local workers.
        workers: String,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Scaling {
    pub(crate) local: LocalWorkers,
    /// A request to scale relies on the local workers that it keeps, so no other may change those.
    scale: Option<Scale>,
    drains: Vec<Drain>,
}

impl Scheduler {
    pub(crate) fn scaling_event(&mut self, event: ScalingEvent) {
        match event {
            ScalingEvent::Scale(request, devices) => {
                if let Err(error) = self.begin_scale(request, &devices) {
                    self.command(ScalingCommand::Outcome(request, Err(error)));
                }
            }
            ScalingEvent::Drain(request, id) => {
                if let Err(error) = self.begin_drain(request, id) {
                    self.command(ScalingCommand::Outcome(request, Err(error)));
                }
            }
            ScalingEvent::ProcessCrashed { name, cause } => {
                if self.scaling.local.is_starting(&name) {
                    self.give_up_on(&name, &cause);
                }
            }
            ScalingEvent::ProcessEnded { name, cause } => {
                self.give_up_on(&name, &cause);
                self.scaling.local.process_ended(&name);
            }
        }
    }

    /// This runs after every event, so it costs nothing while no worker is being changed.
    pub(crate) fn advance_scaling(&mut self) {
        if self.end.is_some() {
            return;
        }
        self.await_wanted_workers();
        self.release_drained_workers();
        if self.scaling.scale.is_some() || !self.scaling.drains.is_empty() {
            self.retire_disconnected_workers();
            self.finish_scale();
            self.finish_drains();
        }
    }

    fn check_can_change_workers(&self) -> Result<(), ScalingError> {
        if self.stop_request.is_some() {
            return Err(ScalingError::Stopping);
        }
        Ok(())
    }

    pub(crate) fn command(&mut self, command: ScalingCommand) {
        self.out.push(Command::Scaling(command));
    }
}
