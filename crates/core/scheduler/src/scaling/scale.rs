//! An operator's request to make the local workers those of a list of devices.
//!
//! 1. Workers on listed devices stay, and the missing ones are started.
//! 2. Once all of these can sample, the others are drained. If one can't, nobody is drained, so a
//!    mistyped device never takes a working one away from the run.

use std::{mem::take, sync::Arc, time::Duration};

use tina_base::device::DeviceName;

use super::{
    RequestId, ScalingCommand, ScalingError,
    local::{LocalState, LocalWorker, WorkerOrigin},
};
use crate::{Scheduler, workers::Worker};

/// Each worker loads its own copy of the model, so a request must not start any number of them.
pub(super) const MAX_LOCAL_WORKERS: usize = 32;

/// The devices of the wanted local workers. A device is listed once for each worker on it.
#[derive(Clone, Debug)]
pub struct DeviceList(Vec<DeviceName>);

impl DeviceList {
    pub fn new(devices: Vec<DeviceName>) -> Result<Self, ScalingError> {
        if !(1..=MAX_LOCAL_WORKERS).contains(&devices.len()) {
            return Err(ScalingError::DeviceCount(devices.len()));
        }
        Ok(Self(devices))
    }

    #[must_use]
    pub fn map(self, rename: impl Fn(DeviceName) -> DeviceName) -> Self {
        Self(self.0.into_iter().map(rename).collect())
    }
}

impl std::fmt::Display for DeviceList {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = Vec::from_iter(self.0.iter().map(DeviceName::to_string));
        out.write_str(&names.join(","))
    }
}

#[derive(Debug)]
pub(super) struct Scale {
    request: RequestId,
    deadline: Duration,
    /// The wanted workers that can't sample yet.
    awaited: Vec<Arc<str>>,
    /// The workers to drain once no other is awaited.
    surplus: Vec<Arc<str>>,
    /// The workers that have yet to be retired.
    leaving: Vec<Arc<str>>,
    failures: Vec<String>,
}

enum Readiness {
    Ready,
    NotYet,
    Failed(String),
}

impl Scheduler {
    pub(super) fn begin_scale(
        &mut self,
        request: RequestId,
        devices: &DeviceList,
    ) -> Result<(), ScalingError> {
        if !self.scaling.local.can_scale {
            return Err(ScalingError::NoLocalWorkers);
        }
        self.check_can_change_workers()?;
        if self.scaling.scale.is_some() || !self.scaling.drains.is_empty() {
            return Err(ScalingError::Busy);
        }

        let mut candidates = self.candidates();
        let mut awaited = Vec::new();
        for &device in &devices.0 {
            let position = candidates.iter().position(|one| one.device == device);
            let worker = match position {
                Some(position) => candidates.remove(position),
                None => self.add_local_worker(device),
            };
            if worker.state != LocalState::InService {
                let workers_on_device = devices.0.iter().filter(|one| **one == device).count();
                self.start_local_worker(request, &worker, workers_on_device);
            }
            awaited.push(worker.id);
        }

        let surplus = candidates.into_iter().filter(LocalWorker::is_wanted);
        self.scaling.scale = Some(Scale {
            request,
            deadline: self.now + self.plan.start_timeout,
            awaited,
            surplus: surplus.map(|worker| worker.id).collect(),
            leaving: Vec::new(),
            failures: Vec::new(),
        });
        Ok(())
    }

    /// Returns the local workers that could serve a listed device, the best first. A colocated worker
    /// needs no copy of the model, and one that samples already needs no time to load.
    fn candidates(&self) -> Vec<LocalWorker> {
        let mut candidates = self.scaling.local.all.clone();
        candidates.retain(|worker| {
            let has_process = self.scaling.local.get(&worker.id).is_some();
            has_process || self.workers.with_id(&worker.id).is_none()
        });
        candidates.sort_by_key(|worker| {
            let connected = self.workers.with_id(&worker.id);
            (
                worker.origin != WorkerOrigin::Colocated,
                !connected.is_some_and(Worker::takes_work),
                !worker.is_wanted(),
            )
        });
        candidates
    }

    fn add_local_worker(&mut self, device: DeviceName) -> LocalWorker {
        let is_taken = |id: &str| {
            let mut local = self.scaling.local.all.iter();
            local.any(|worker| *worker.id == *id) || self.workers.with_id(id).is_some()
        };
        let mut index = 0;
        while is_taken(&LocalWorker::id_of(index)) {
            index += 1;
        }

        let worker = LocalWorker {
            state: LocalState::Starting,
            ..LocalWorker::new(index, device, WorkerOrigin::Operator)
        };
        self.scaling.local.all.push(worker.clone());
        worker
    }

    fn start_local_worker(
        &mut self,
        request: RequestId,
        worker: &LocalWorker,
        workers_on_device: usize,
    ) {
        let LocalWorker { id, device, .. } = worker;
        let mut listed = self.scaling.local.all.iter_mut();
        if let Some(listed) = listed.find(|one| one.id == *id) {
            listed.state = LocalState::Starting;
        }

        if worker.origin == WorkerOrigin::Colocated {
            self.end_standby(id);
        } else {
            // The new process mustn't wait out the backoff of an earlier one with its id.
            if let Some((earlier, _)) = self.workers.departed.get_mut(id) {
                earlier.health.record_success();
            }
            self.command(ScalingCommand::StartWorker {
                id: id.clone(),
                device: *device,
                workers_on_device,
            });
        }
        let text = format!("starting {id} on {device}");
        self.command(ScalingCommand::Progress(request, text));
    }

    fn readiness(&self, id: &str) -> Readiness {
        let Some(worker) = self.workers.with_id(id) else {
            return Readiness::NotYet;
        };
        if let Some(reason) = &worker.refused {
            return Readiness::Failed(reason.clone());
        }
        if let Some(error) = &worker.load_error
            && worker.gave_up_loading()
        {
            return Readiness::Failed(format!("it can't load the adapter: {error}"));
        }
        if worker.health.on_probation() {
            return Readiness::Failed("its samples keep failing".to_owned());
        }

        if self.can_sample(worker) {
            return Readiness::Ready;
        }
        Readiness::NotYet
    }

    /// Follows the wanted workers, and drains the others once all are ready.
    pub(super) fn await_wanted_workers(&mut self) {
        let Some(scale) = &self.scaling.scale else {
            return;
        };
        let request = scale.request;
        let is_late = self.now > scale.deadline;
        for id in scale.awaited.clone() {
            match self.readiness(&id) {
                Readiness::Ready => self.worker_is_ready(request, &id),
                Readiness::Failed(cause) => self.give_up_on(&id, &cause),
                Readiness::NotYet if is_late => {
                    let seconds = self.plan.start_timeout.as_secs_f64();
                    let cause =
                        format!("it wasn't ready within {seconds:.0} s (cluster.start_timeout_s)");
                    self.give_up_on(&id, &cause);
                }
                Readiness::NotYet => {}
            }
        }

        if let Some(scale) = &mut self.scaling.scale
            && scale.awaited.is_empty()
            && scale.failures.is_empty()
        {
            let surplus = take(&mut scale.surplus);
            scale.leaving.extend(surplus.iter().cloned());
            for id in surplus {
                self.retire_for(request, &id);
            }
        }
    }

    fn worker_is_ready(&mut self, request: RequestId, id: &Arc<str>) {
        if let Some(scale) = &mut self.scaling.scale {
            scale.awaited.retain(|other| other != id);
        }
        if self.scaling.local.is_starting(id) {
            self.scaling.local.set_state(id, LocalState::InService);
            self.command(ScalingCommand::Progress(request, format!("{id} is ready")));
        }
    }

    /// Records that an awaited worker has failed, and retires it if this request has started it.
    pub(super) fn give_up_on(&mut self, id: &str, cause: &str) {
        let (Some(scale), Some(worker)) = (&mut self.scaling.scale, self.scaling.local.get(id))
        else {
            return;
        };
        if !scale.awaited.contains(&worker.id) {
            return;
        }

        scale.awaited.retain(|other| *other != worker.id);
        let cause = cause.trim_end_matches('.');
        let failure = format!("{id} can't sample on {}: {cause}", worker.device);
        scale.failures.push(failure);
        if worker.state == LocalState::Starting {
            scale.leaving.push(worker.id.clone());
            self.retire(id);
        }
    }

    pub(super) fn finish_scale(&mut self) {
        let Some(mut scale) = self.scaling.scale.take() else {
            return;
        };
        for id in take(&mut scale.leaving) {
            if !self.scaling.local.is_retired(&id) {
                scale.leaving.push(id);
            } else if scale.failures.is_empty() {
                let text = self.describe_retired(&id);
                self.command(ScalingCommand::Progress(scale.request, text));
            }
        }
        if !scale.awaited.is_empty() || !scale.leaving.is_empty() {
            self.scaling.scale = Some(scale);
            return;
        }

        let workers = self.scaling.local.describe();
        let outcome = if scale.failures.is_empty() {
            Ok(workers)
        } else {
            let failures = scale.failures;
            Err(ScalingError::NotReady { failures, workers })
        };
        self.command(ScalingCommand::Outcome(scale.request, outcome));
    }
}
