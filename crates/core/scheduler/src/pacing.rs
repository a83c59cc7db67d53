//! Lets a caller, such as a Python script with callbacks, set the pace of a run.
//!
//! A paced run trains only the steps that its caller has allowed, and evaluates on request. The
//! caller can therefore inspect the result of a step, and stop exactly there.

use crate::Scheduler;

impl Scheduler {
    /// Whether the learner may train on the batch of `step`.
    pub(super) fn may_train(&self, step: u64) -> bool {
        !self.plan.is_paced || step <= self.allowed_steps
    }

    /// Whether the workers may sample for `step`. In asynchronous training they stay ahead of the
    /// learner, so they don't wait for the caller either.
    pub(super) fn may_sample(&self, step: u64) -> bool {
        self.may_train(step.saturating_sub(self.plan.max_staleness))
    }

    /// Whether a run without further steps may end. A paced run waits until its caller asks for
    /// another step or stops it, because the caller may still want a final evaluation.
    pub(super) fn may_finish(&self) -> bool {
        self.may_train(self.done.steps() + 1)
    }

    /// Schedules an evaluation of the newest policy version. If that version has been evaluated
    /// already, the evaluation is repeated, because the caller is waiting for a result.
    pub(super) fn request_evaluation(&mut self) {
        let step = self.done.steps();
        self.done.evals.remove(&step);
        self.done.requested_eval = Some(step);
    }
}
