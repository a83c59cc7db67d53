//! Lets an operator change a run while it goes on.
//!
//! A new schedule applies at once. New rewards need a *hold*: the open rounds are dropped, and none opens
//! until the learner has finished its batch and the rewards are exchanged. No round has scores of both.

use tina_base::RoundId;
use tina_results::end::EndReason;

use crate::{Command, Scheduler};

/// The fields of [`crate::SchedulerPlan`] that may change during a run.
#[derive(Clone, Debug)]
pub struct RunSchedule {
    pub steps: u64,
    pub last_step_reason: EndReason,
    pub eval_after_sft: Option<u64>,
    pub eval_every: u64,
}

/// These methods take effect with the next event.
impl Scheduler {
    /// This also takes back an early end. The steps that were dropped for it open again.
    pub fn reschedule(&mut self, schedule: RunSchedule) {
        // The learner waits only for an evaluation that is due, and an open one needs its adapter.
        let done = self.done.steps();
        if self.rounds.open.contains_key(&RoundId::eval(done)) {
            self.done.requested_eval = Some(done);
        }

        self.plan.steps = schedule.steps.max(self.step_counts().committed);
        self.plan.last_step_reason = schedule.last_step_reason;
        self.plan.eval_after_sft = schedule.eval_after_sft;
        self.plan.eval_every = schedule.eval_every;
        self.drop_steps_after(self.plan.steps);
    }

    /// Drops all rounds that the learner doesn't have yet. The run doesn't finish until it is released.
    pub fn hold(&mut self) {
        self.is_held = true;
        self.rounds.restored.clear();
        if let Some(&first) = self.rounds.open.keys().next() {
            self.out.push(Command::CancelRoundsFrom(first));
            self.cancel_all();
            self.rounds.open.clear();
        }
    }

    /// Whether a held run has recorded everything that its present rewards have scored.
    pub fn is_at_rest(&self) -> bool {
        self.is_held && self.batch.is_none() && !self.awaits_eval_results && self.end.is_none()
    }

    /// Has the newest adapter evaluated again, because earlier results can't be compared with later ones.
    pub fn supersede_evaluations(&mut self) {
        self.done.evals.clear();
        self.request_evaluation();
    }

    pub fn release(&mut self) {
        self.is_held = false;
    }
}
