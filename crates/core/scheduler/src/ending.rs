//! Decides what a pause, a stop or an early end means for the open steps. The rules are the same for
//! a pipeline and for synchronous training, which has at most one open step.
//!
//! | | Trains | Evaluates |
//! |---|---|---|
//! | a pause | all open steps | if an open step waits for that |
//! | an early end: patience, a solved task, a limit ahead | up to the given step | as planned, and at the end |
//! | a stop | the oldest open step, unless it has to wait | no more |
//! | a halt: a limit that is reached, a failure, an interruption | nothing more | no more |
//!
//! The steps that won't be trained are dropped at once, so that they delay nothing and cost nothing more.
//! The journal keeps their scored completions, and a resumed run continues them.

use std::mem::take;

use tina_base::{Purpose, RoundId};
use tina_results::end::{EndReason, StopCause};

use crate::{Command, Scheduler, StepCounts, StopTime, learner::Batch};

/// The first request to stop that the run has received.
#[derive(Clone, Copy, Debug)]
pub(super) struct StopRequest {
    last_step: u64,
    cause: StopCause,
}

impl Scheduler {
    /// Returns `None` while the run goes on.
    pub fn end_reason(&self) -> Option<&EndReason> {
        self.end.as_ref()
    }

    /// Returns who has asked the run to stop, if anybody has.
    pub fn stop_cause(&self) -> Option<StopCause> {
        self.stop_request.map(|request| request.cause)
    }

    pub fn step_counts(&self) -> StepCounts {
        StepCounts {
            done: self.done.steps(),
            committed: self.batch.as_ref().map_or(self.done.steps(), Batch::step),
            begun: self.steps_begun(),
            last: self.plan.steps,
        }
    }

    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Whether a pause, a stop or a hold lets this step or evaluation begin.
    pub(super) fn may_begin(&self, id: RoundId) -> bool {
        // A pause lets the open steps finish, and these can't be trained before a due evaluation.
        let unblocks_steps = id.purpose() == Purpose::Eval && self.rounds.newest_step().is_some();
        self.stop_request.is_none() && !self.is_held && (!self.paused || unblocks_steps)
    }

    /// Ends the run, or schedules its end. Returns the commands that must be executed at once.
    pub fn apply_stop(&mut self, when: StopTime, reason: EndReason) -> Vec<Command> {
        match when {
            StopTime::AfterStep(step) => {
                // The caller may still have to hand out samples of the dropped steps, so their
                // cancellations wait for the next event.
                self.end_after(step, reason);
                Vec::new()
            }
            StopTime::Now => {
                self.halt(reason);
                take(&mut self.out)
            }
        }
    }

    /// Ends the run at the user's second request, or if the first one can't be met. The first
    /// request's cause counts. Nothing more is recorded, so there is no command.
    pub fn interrupt(&mut self, cause: StopCause) {
        let cause = self.stop_cause().unwrap_or(cause);
        self.end.get_or_insert(EndReason::Stopped(cause));
    }

    /// Makes `step` the run's last, or the step that the learner is training if that is later. The
    /// final evaluation still follows.
    fn end_after(&mut self, step: u64, reason: EndReason) {
        let committed = self.step_counts().committed;
        self.plan.steps = step.max(committed).min(self.plan.steps);
        self.drop_steps_after(self.plan.steps);

        // The step of `--stop-after` may have solved the task, which shows only after the run's end.
        if self.end == Some(EndReason::StopAfter) {
            self.end = Some(reason.clone());
        }
        self.plan.last_step_reason = reason;
    }

    /// Frees the workers, the rewards and the environment for the work that remains.
    pub(super) fn drop_steps_after(&mut self, last: u64) {
        let first = RoundId::train(last.saturating_add(1));
        if self.rounds.open.split_off(&first).is_empty() {
            return;
        }
        self.out.push(Command::CancelRoundsFrom(first));

        let mut cancelled = Vec::new();
        for worker in self.workers.open.values() {
            let later = worker
                .in_flight
                .iter()
                .filter(|id| id.group.round() >= first);
            cancelled.extend(later.map(|id| (worker.stream, *id)));
        }
        for (stream, id) in cancelled {
            self.workers.cancel_sample(stream, id, self.now);
            self.out.push(Command::cancel(stream, id));
        }
    }

    /// From now on no new step begins, and the run ends after the current one.
    pub(super) fn stop(&mut self, cause: StopCause) {
        // A paced run abandons a step that is still being sampled, because its caller may be gone,
        // and with it the reward functions.
        let is_sampling = self.rounds.newest_step().is_some() && !self.plan.is_paced;
        let is_under_way = is_sampling || self.batch.is_some();
        let last_step = self.done.steps() + u64::from(is_under_way);
        let request = *self
            .stop_request
            .get_or_insert(StopRequest { last_step, cause });
        self.drop_steps_after(request.last_step);
        // A pause suspends the timeouts for missing workers, without which a stop could wait forever.
        self.paused = false;
    }

    /// Whether a stop was requested, and the step in progress at that time has finished or has to
    /// wait: for an evaluation, which no longer opens, for a process that may never connect, or for
    /// a teacher that is down.
    pub(super) fn has_stopped(&self) -> bool {
        let Some(last) = self.stop_request.map(|request| request.last_step) else {
            return false;
        };
        let can_finish = self.rounds.open.contains_key(&RoundId::train(last))
            && last <= self.plan.steps
            && !self.done.eval_is_due(&self.plan);
        let awaits_teacher =
            (self.learner.as_ref()).is_some_and(|one| one.busy && one.heartbeat.awaits_teacher);
        (self.batch.is_none() && !can_finish) || self.awaits_connection() || awaits_teacher
    }

    /// Whether the next step or evaluation waits for a worker or a learner that isn't connected.
    /// Processes that the run is just launching don't count.
    pub fn awaits_connection(&self) -> bool {
        if self.batch.is_some() {
            return self.learner.is_none();
        }
        if !self.begun && self.plan.launched_workers > 0 {
            return false;
        }
        let needs_workers = match self.rounds.open.values().next() {
            Some(round) => round.needs_workers(),
            None => self.next_round().is_some() && !self.next_step_is_offline_sft(),
        };
        needs_workers && self.workers.on_duty().next().is_none()
    }

    /// Whether a step or evaluation remains.
    pub(super) fn has_work_left(&self) -> bool {
        !self.is_between_rounds() || self.next_round().is_some()
    }

    /// Whether the run was only resumed for the adapter of its last step. No limit cuts that short.
    pub fn only_rebuilds(&self) -> bool {
        self.plan.ends_after_rebuild.is_some()
    }

    /// Ends a run that has done all that it is going to.
    pub(super) fn finish(&mut self) {
        self.halt(EndReason::Stopped(StopCause::Unknown));
    }

    pub(super) fn fail(&mut self, error: String) {
        self.halt(EndReason::Failed(error));
    }

    /// Ends the run at once. The journal keeps the completions of its open steps. Unless `reason` is a
    /// failure, it only counts if it cuts work off that nobody had asked to stop.
    pub(super) fn halt(&mut self, reason: EndReason) {
        // If no evaluation follows the last step, its lack of a signal shows only after the run's end.
        if self.end == Some(EndReason::Finished) && matches!(reason, EndReason::NoSignal(_)) {
            self.end = Some(reason);
            return;
        }
        if self.end.is_some() {
            return;
        }
        self.end = Some(if reason.error().is_some() {
            reason
        } else if !self.has_work_left() {
            self.plan.last_step_reason.clone()
        } else {
            self.stop_cause().map_or(reason, EndReason::Stopped)
        });
        self.out.push(Command::End);
    }
}
