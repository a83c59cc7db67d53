//! An operator's request to retire one worker, local or remote.

use std::mem::take;

use super::{RequestId, ScalingCommand, ScalingError};
use crate::{
    Scheduler,
    workers::{duty::Duty, membership::Departure},
};

#[derive(Debug)]
pub(super) struct Drain {
    request: RequestId,
    id: String,
    is_local: bool,
}

impl Scheduler {
    pub(super) fn begin_drain(
        &mut self,
        request: RequestId,
        id: String,
    ) -> Result<(), ScalingError> {
        self.check_can_change_workers()?;
        // This is the way to abandon a new worker that hangs while it starts.
        if self.scaling.local.is_starting(&id) {
            self.give_up_on(&id, "an operator has drained it");
        } else if self.scaling.scale.is_some() && self.scaling.local.get(&id).is_some() {
            return Err(ScalingError::Busy);
        }

        let local = self.scaling.local.get(&id);
        let connected = self.workers.with_id(&id);
        let is_needed = match (connected, local) {
            (Some(worker), _) => worker.duty == Duty::Active && worker.refused.is_none(),
            (None, Some(worker)) => worker.is_wanted(),
            (None, None) => return Err(ScalingError::UnknownWorker { id }),
        };
        // A paused run needs no worker, so its machines may be given back.
        let is_paused = self.paused && self.is_between_rounds();
        if is_needed && !is_paused && !self.has_other_worker(&id) {
            return Err(ScalingError::LastWorker { id });
        }

        let is_local = local.is_some();
        self.retire_for(request, &id);
        self.scaling.drains.push(Drain {
            request,
            id,
            is_local,
        });
        Ok(())
    }

    /// Drains a worker, and tells the operator what it still has to do.
    pub(super) fn retire_for(&mut self, request: RequestId, id: &str) {
        self.retire(id);
        let worker = self.workers.with_id(id);
        let text = match worker.map_or(0, |worker| worker.in_flight.len()) {
            0 => format!("draining {id}, which has no samples in flight"),
            1 => format!("draining {id}, which has 1 sample in flight"),
            count => format!("draining {id}, which has {count} samples in flight"),
        };
        self.command(ScalingCommand::Progress(request, text));
    }

    pub(super) fn finish_drains(&mut self) {
        for drain in take(&mut self.scaling.drains) {
            match self.drain_outcome(&drain) {
                Some(outcome) => self.command(ScalingCommand::Outcome(drain.request, outcome)),
                None => self.scaling.drains.push(drain),
            }
        }
    }

    /// Returns `None` while the worker is busy. A local worker's process must be gone too, so that its
    /// device is free when the request ends.
    fn drain_outcome(&self, drain: &Drain) -> Option<Result<String, ScalingError>> {
        let id = drain.id.clone();
        if drain.is_local {
            let is_retired = self.scaling.local.is_retired(&id);
            return is_retired.then(|| Ok(self.describe_retired(&id)));
        }
        if self.workers.with_id(&id).is_some() {
            return None;
        }
        match self.workers.departed.get(id.as_str()) {
            Some((_, Departure::Lost(_))) | None => Some(Err(ScalingError::Disconnected { id })),
            Some(_) => Some(Ok(format!("{id} is drained, and exits"))),
        }
    }

    pub(super) fn describe_retired(&self, id: &str) -> String {
        if self.scaling.local.is_colocated(id) {
            format!("{id} is on standby: it shares the learner's process, which keeps training")
        } else {
            format!("{id} has exited")
        }
    }
}
