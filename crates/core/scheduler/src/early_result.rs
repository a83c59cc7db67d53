//! Lets the next step begin while the learner is still uploading the new adapter.
//!
//! The learner sends each result twice: as soon as it has the adapter's digest, and after the upload.
//! If nothing that comes next needs the upload, and the run doesn't keep that adapter, the early result closes
//! the step, and the second one only marks the policy as published. Otherwise the early one is ignored.
//! Downloading the weights from a GPU and hashing them can't overlap, because the digest seeds the next completions.
//!
//! Until the policy is published, only a worker that shares the learner's memory loads it, it isn't
//! evaluated, and the run doesn't finish. If the learner dies before, its successor rebuilds the adapter
//! from the journal, as it does for any recorded step.

use tina_base::Version;
use tina_proto::v1;

use crate::{Scheduler, StreamId, learner::Learner, workers::Worker};

/// Whether the worker can take the learner's current adapter from the memory of their process.
pub(super) fn shares_adapter(worker: &Worker, learner: &Learner) -> bool {
    worker.has_shared_adapter && worker.address.is_same_process(&learner.address)
}

impl Scheduler {
    pub(super) fn early_result(
        &mut self,
        stream: StreamId,
        version: Version,
        result: v1::StepResult,
    ) {
        let Some(learner) = self.learner.as_ref().filter(|one| one.stream == stream) else {
            return;
        };
        if self.awaits_upload() || !self.may_overlap_upload(version.step, learner) {
            return;
        }
        let Some(batch) = self.take_trained_batch(version) else {
            return;
        };

        self.close_step(batch, version, result, 0.0);
        if let Some(policy) = &mut self.policy {
            policy.is_published = false;
        }
    }

    /// Whether a step follows `step` at once, and needs nothing from the upload of its adapter.
    fn may_overlap_upload(&self, step: u64, learner: &Learner) -> bool {
        let is_halting = self.stop_request.is_some() || self.paused || self.is_held;
        if is_halting || step >= self.plan.steps || self.done.eval_is_planned_at(step, &self.plan) {
            return false;
        }
        // After a crash, a learner that has gone on to the next step wouldn't deliver this adapter again.
        if step.is_multiple_of(self.plan.keep_every) {
            return false;
        }
        if self.plan.stages.is_offline(step + 1) {
            return true;
        }

        // Pipelined workers sample during the upload anyway. With several workers, the first would take
        // the shares of the others.
        let mut workers = self.workers.usable().peekable();
        self.plan.max_staleness == 0
            && workers.peek().is_some()
            && workers.all(|worker| shares_adapter(worker, learner))
    }

    /// Whether the coordinator has yet to receive the adapter of the newest recorded step.
    pub(super) fn awaits_upload(&self) -> bool {
        self.policy.as_ref().is_some_and(|one| !one.is_published)
    }

    /// Notes that the learner has uploaded `version`. Returns whether the run was waiting for that.
    pub(super) fn confirm_upload(&mut self, version: Version) -> bool {
        match &mut self.policy {
            Some(policy) if policy.version == version && !policy.is_published => {
                policy.is_published = true;
                true
            }
            _ => false,
        }
    }
}
