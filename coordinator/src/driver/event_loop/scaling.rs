//! Connects the scheduler's decisions on scaling with the operator and the supervisor.

use std::collections::BTreeMap;

use tina_base::device::DeviceName;
use tina_run::StopCause;
use tina_scheduler::{Event, RequestId, ScalingCommand, ScalingError, ScalingEvent};

use super::EventLoop;
use crate::{
    driver::launch::Launcher,
    services::{ReplySender, ScalingOrder, WorkerChange},
    supervise::{ExitKind, ProcessExit, Supervisor},
};

/// What starts and ends the local processes, and the operators' orders that have no outcome yet.
pub(in crate::driver) struct Scaling {
    pub(super) launcher: Launcher,
    supervisor: Supervisor,
    last_request: RequestId,
    orders: BTreeMap<RequestId, OpenOrder>,
}

struct OpenOrder {
    replies: ReplySender,
    /// What the operator should know if the order succeeds.
    notes: Vec<String>,
}

impl Scaling {
    pub(in crate::driver) fn new(launcher: Launcher, supervisor: Supervisor) -> Self {
        Self {
            launcher,
            supervisor,
            last_request: 0,
            orders: BTreeMap::new(),
        }
    }

    fn open_order(&mut self, replies: ReplySender, notes: Vec<String>) -> RequestId {
        self.last_request += 1;
        self.orders
            .insert(self.last_request, OpenOrder { replies, notes });
        self.last_request
    }

    fn close_order(&mut self, request: RequestId, outcome: Result<String, ScalingError>) {
        let Some(OpenOrder { replies, notes }) = self.orders.remove(&request) else {
            return;
        };
        match outcome {
            Ok(text) => {
                replies.send(text);
                for note in notes {
                    replies.send(format!("note: {note}"));
                }
                replies.finish();
            }
            Err(error) => replies.fail(&error),
        }
    }

    /// Returns an event for the scheduler if the worker can't be started.
    fn start_worker(
        &mut self,
        id: &str,
        device: DeviceName,
        workers_on_device: usize,
    ) -> Option<ScalingEvent> {
        match self.launcher.worker(id, device) {
            Ok(mut process) => {
                let option = format!("--workers-on-device={workers_on_device}");
                process.args.push(option);
                self.supervisor.start(process);
                None
            }
            Err(error) => {
                let name = id.to_owned();
                let cause = error.to_string();
                Some(ScalingEvent::ProcessEnded { name, cause })
            }
        }
    }
}

impl EventLoop {
    pub(super) fn change_workers(&mut self, order: ScalingOrder) {
        let operator = StopCause::Operator(order.address);
        let event = match order.change {
            WorkerChange::Scale(devices) => {
                let text = format!("scale to {devices} ordered by {operator}");
                self.reporter.announce(text);
                let notes = self.notes_on_scaling();
                let request = self.scaling.open_order(order.replies, notes);
                let launcher = &self.scaling.launcher;
                ScalingEvent::Scale(request, devices.map(|one| launcher.with_backend(one)))
            }
            WorkerChange::Drain(id) => {
                let text = format!("drain of {id} ordered by {operator}");
                self.reporter.announce(text);
                let request = self.scaling.open_order(order.replies, Vec::new());
                ScalingEvent::Drain(request, id)
            }
        };
        self.handle(Event::Scaling(event));
    }

    fn notes_on_scaling(&self) -> Vec<String> {
        let mut notes =
            vec!["--resume would start the workers of rollout.workers again".to_owned()];
        let price = self.config.cost.usd_per_hour;
        if price > 0.0 {
            notes.push(format!("cost.usd_per_hour is still {price}"));
        }
        notes
    }

    pub(super) fn execute_scaling(&mut self, command: ScalingCommand) {
        match command {
            ScalingCommand::StartWorker {
                id,
                device,
                workers_on_device,
            } => {
                if let Some(ended) = self.scaling.start_worker(&id, device, workers_on_device) {
                    self.pending.push_back(Event::Scaling(ended));
                }
            }
            ScalingCommand::EndProcess(id) => self.scaling.supervisor.expect_end_of(&id),
            ScalingCommand::Dismiss(stream) => self.roles.dismiss(stream),
            ScalingCommand::Progress(request, text) => {
                if let Some(order) = self.scaling.orders.get(&request) {
                    order.replies.send(text.clone());
                }
                self.reporter.announce(text);
            }
            ScalingCommand::Outcome(request, outcome) => self.report_outcome(request, outcome),
        }
    }

    fn report_outcome(&mut self, request: RequestId, outcome: Result<String, ScalingError>) {
        match &outcome {
            Ok(text) => self.reporter.announce(text.clone()),
            Err(error @ (ScalingError::NotReady { .. } | ScalingError::Disconnected { .. })) => {
                self.reporter.warn(error.to_string());
            }
            Err(error) => self.reporter.announce(format!("order refused: {error}")),
        }
        // An operator who looks at the status next must find the outcome there.
        self.reporter.report_now(&self.scheduler);
        self.scaling.close_order(request, outcome);
    }

    pub(super) fn process_exited(&mut self, exit: ProcessExit) {
        let ProcessExit { name, cause, kind } = exit;
        match kind {
            ExitKind::Ended => {
                let ended = ScalingEvent::ProcessEnded { name, cause };
                self.handle(Event::Scaling(ended));
            }
            _ if self.scheduler.is_changing_worker(&name) => {
                let crashed = ScalingEvent::ProcessCrashed { name, cause };
                self.handle(Event::Scaling(crashed));
            }
            ExitKind::Restarted(text) => self.reporter.keep_warning(&text),
            ExitKind::GivenUp(reason) if self.scheduler.can_do_without(&name) => {
                let text = format!("the run goes on without {name}: {reason}");
                self.reporter.warn(text);
            }
            ExitKind::GivenUp(reason) => self.fail(reason),
        }
    }
}
