//! The workers that run in the coordinator's own child processes.

use std::sync::Arc;

use tina_base::device::DeviceName;

use super::ScalingCommand;
use crate::Scheduler;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkerOrigin {
    /// It is in `rollout.workers`, and shares the process and the model of a learner rank.
    Colocated,
    /// It is in `rollout.workers`, and has a process of its own.
    Config,
    /// An operator has added it to the running job.
    Operator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalState {
    /// An operator has asked for it, and it has yet to show that it can sample.
    Starting,
    InService,
    Draining,
    /// It is drained, and its process has yet to exit.
    Exiting,
    /// Its process is gone, or it is a colocated worker on standby.
    Retired,
}

#[derive(Clone, Debug)]
pub struct LocalWorker {
    pub(super) id: Arc<str>,
    pub(super) device: DeviceName,
    pub(super) origin: WorkerOrigin,
    pub(super) state: LocalState,
}

impl LocalWorker {
    /// Describes a worker that starts together with the run.
    pub fn new(index: usize, device: DeviceName, origin: WorkerOrigin) -> Self {
        Self {
            id: Self::id_of(index).into(),
            device,
            origin,
            state: LocalState::InService,
        }
    }

    /// The workers of `rollout.workers` have the first indices, in their order.
    pub fn id_of(index: usize) -> String {
        format!("worker-{index}")
    }

    pub(crate) fn is_wanted(&self) -> bool {
        matches!(self.state, LocalState::Starting | LocalState::InService)
    }

    fn has_process(&self) -> bool {
        self.origin == WorkerOrigin::Colocated || self.state != LocalState::Retired
    }
}

#[derive(Debug, Default)]
pub(crate) struct LocalWorkers {
    /// The retired workers of the config stay listed, so that they come back with their own settings.
    pub(super) all: Vec<LocalWorker>,
    pub(super) can_scale: bool,
}

impl LocalWorkers {
    /// Once a worker's process is gone, anybody's worker may connect with its id.
    pub(crate) fn get(&self, id: &str) -> Option<&LocalWorker> {
        let mut workers = self.all.iter();
        workers.find(|worker| *worker.id == *id && worker.has_process())
    }

    pub(super) fn set_state(&mut self, id: &str, state: LocalState) {
        let mut workers = self.all.iter_mut();
        if let Some(worker) = workers.find(|worker| *worker.id == *id && worker.has_process()) {
            worker.state = state;
        }
    }

    pub(super) fn is_starting(&self, id: &str) -> bool {
        let worker = self.get(id);
        worker.is_some_and(|worker| worker.state == LocalState::Starting)
    }

    pub(crate) fn is_colocated(&self, id: &str) -> bool {
        let worker = self.get(id);
        worker.is_some_and(|worker| worker.origin == WorkerOrigin::Colocated)
    }

    pub(super) fn is_retired(&self, id: &str) -> bool {
        let worker = self.get(id);
        worker.is_none_or(|worker| worker.state == LocalState::Retired)
    }

    pub(super) fn process_ended(&mut self, id: &str) {
        self.set_state(id, LocalState::Retired);
        self.all
            .retain(|worker| worker.origin != WorkerOrigin::Operator || worker.has_process());
    }

    pub(super) fn describe(&self) -> String {
        let wanted = self.all.iter().filter(|worker| worker.is_wanted());
        let names: Vec<String> = wanted
            .map(|worker| format!("{} ({})", worker.id, worker.device))
            .collect();
        match names.as_slice() {
            [] => "there is no local worker".to_owned(),
            [only] => format!("the local worker is {only}"),
            _ => format!("the local workers are {}", names.join(", ")),
        }
    }
}

impl Scheduler {
    /// Names the workers that the coordinator starts with the run. Without this call it starts none,
    /// and can't be scaled. This must precede the first event.
    pub fn supervise(&mut self, workers: Vec<LocalWorker>) {
        self.scaling.local = LocalWorkers {
            all: workers,
            // An evaluation may be followed by a run that starts the config's workers again.
            can_scale: !self.has_fixed_policies(),
        };
    }

    /// Returns the number of local workers that the run should have now.
    pub(crate) fn launched_workers(&self) -> usize {
        if self.scaling.local.all.is_empty() {
            return self.plan.launched_workers;
        }
        let workers = self.scaling.local.all.iter();
        workers.filter(|worker| worker.is_wanted()).count()
    }

    /// Whether this local process belongs to a worker that an operator is adding or retiring. Its exit
    /// is then part of that request's outcome, and it isn't restarted.
    pub fn is_changing_worker(&self, process: &str) -> bool {
        let worker = self.scaling.local.get(process);
        worker.is_some_and(|worker| worker.state != LocalState::InService)
    }

    /// Whether the run goes on if this local process keeps crashing. Adding a worker must not put a
    /// run at risk that would have worked without it.
    pub fn can_do_without(&self, process: &str) -> bool {
        let worker = self.scaling.local.get(process);
        worker.is_some_and(|worker| worker.origin == WorkerOrigin::Operator)
            && self.has_other_worker(process)
    }

    /// Drains a worker, whether it is local or not. A local one needn't be connected.
    pub(super) fn retire(&mut self, id: &str) {
        if self
            .scaling
            .local
            .get(id)
            .is_some_and(LocalWorker::is_wanted)
        {
            self.scaling.local.set_state(id, LocalState::Draining);
        }
        if let Some(worker) = self.workers.with_id(id) {
            self.start_draining(worker.stream);
        }
    }

    /// Records that a worker has no samples left. Does nothing unless it is a local one.
    pub(crate) fn local_worker_is_drained(&mut self, id: &Arc<str>) {
        let worker = self.scaling.local.get(id);
        if worker.is_none_or(|worker| worker.state != LocalState::Draining) {
            return;
        }
        if self.scaling.local.is_colocated(id) {
            self.scaling.local.set_state(id, LocalState::Retired);
        } else {
            self.scaling.local.set_state(id, LocalState::Exiting);
            self.command(ScalingCommand::EndProcess(id.clone()));
        }
    }

    /// A worker that has crashed or has yet to connect has no samples to wait for.
    pub(super) fn retire_disconnected_workers(&mut self) {
        let mut disconnected = Vec::new();
        for worker in &self.scaling.local.all {
            if worker.state == LocalState::Draining && self.workers.with_id(&worker.id).is_none() {
                disconnected.push(worker.id.clone());
            }
        }
        for id in disconnected {
            self.local_worker_is_drained(&id);
        }
    }
}
