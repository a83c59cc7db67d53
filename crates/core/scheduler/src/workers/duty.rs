//! Drains workers. A draining worker gets no more samples or adapters, and finishes those that it has.
//!
//! It is then told to exit. A worker in a learner rank's process can't exit, so it stays connected on
//! standby, from where it can return without loading the model again.

use crate::{
    Address, ScalingCommand, Scheduler, StreamId,
    workers::{Worker, membership::Departure},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Duty {
    #[default]
    Active,
    Draining,
    Standby,
}

impl Scheduler {
    /// Whether a worker other than this one can take over its samples.
    pub(crate) fn has_other_worker(&self, id: &str) -> bool {
        let mut workers = self.workers.open.values();
        workers.any(|worker| *worker.id != *id && self.can_sample(worker))
    }

    /// Whether the run can rely on this worker alone.
    pub(crate) fn can_sample(&self, worker: &Worker) -> bool {
        let is_healthy = !worker.gave_up_loading()
            && !worker.health.on_probation()
            && !self.is_unresponsive(worker);
        // Only its log-probs under an adapter show that a worker computes what the learner does. SFT on
        // a dataset's answers sends no adapter.
        let is_checked = worker.loaded.is_some() || self.next_step_is_offline_sft();
        worker.takes_work() && is_healthy && is_checked
    }

    /// Whether a worker that connects has been drained. `before` is the last worker with its id.
    pub(super) fn was_drained(&self, id: &str, address: &Address, before: &Worker) -> bool {
        match self.scaling.local.get(id) {
            // The supervisor may have restarted the process.
            Some(local) => !local.is_wanted(),
            // A new process with the same id is the operator's way of adding the worker again.
            None => before.duty != Duty::Active && before.address.is_same_process(address),
        }
    }

    pub(crate) fn start_draining(&mut self, stream: StreamId) {
        if let Some(worker) = self.workers.open.get_mut(&stream)
            && worker.duty == Duty::Active
        {
            worker.duty = Duty::Draining;
            self.workers.draining.insert(stream);
            self.cancel_duplicates(stream);
        }
    }

    pub(crate) fn release_drained_workers(&mut self) {
        for stream in self.workers.draining.clone() {
            let Some(worker) = self.workers.open.get(&stream) else {
                continue;
            };
            if !self.is_drained(worker) {
                continue;
            }

            let id = worker.id.clone();
            // The supervisor has to expect the exit before the worker is told.
            self.local_worker_is_drained(&id);
            if self.scaling.local.is_colocated(&id) {
                self.begin_standby(stream);
            } else {
                self.command(ScalingCommand::Dismiss(stream));
                self.remove_worker(stream, &Departure::Drained);
            }
        }
    }

    fn is_drained(&self, worker: &Worker) -> bool {
        // A learner that sends an adapter over NCCL blocks until the worker has received it.
        let is_loading = worker
            .loading_since
            .is_some_and(|since| self.now < since + self.plan.sync_deadline);
        let holds_learners_memory = worker.is_cancelling && self.takes_turns_with_learner(worker);
        let is_busy = (is_loading || holds_learners_memory) && !self.is_unresponsive(worker);
        worker.in_flight.is_empty() && !is_busy
    }

    fn begin_standby(&mut self, stream: StreamId) {
        self.workers.draining.remove(&stream);
        if let Some(worker) = self.workers.open.get_mut(&stream) {
            worker.duty = Duty::Standby;
            worker.loaded = None;
            worker.load_requested_at = None;
            worker.loading_since = None;
            worker.activity.depart(self.now);
        }
    }

    pub(crate) fn end_standby(&mut self, id: &str) {
        let mut workers = self.workers.open.values_mut();
        if let Some(worker) = workers.find(|worker| *worker.id == *id) {
            self.workers.draining.remove(&worker.stream);
            worker.duty = Duty::Active;
            worker.activity.arrive(self.now);
        }
    }
}
