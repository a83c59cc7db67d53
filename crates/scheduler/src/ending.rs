//! Decides what a pause, a stop or an early end means for the open steps. The rules are the same for
//! a pipeline and for synchronous training, which has at most one open step.
//!
//! | | Trains | Evaluates |
//! |---|---|---|
//! | a pause | all open steps | if an open step waits for that |
//! | an early end: patience, a solved task, a limit ahead | up to the given step | as planned, and at the end |
//! | a stop | the oldest open step, unless it has to wait | no more |
//! | a halt: a limit that is reached | nothing more | no more |
//!
//! The steps that won't be trained are dropped at once, so that they delay nothing and cost nothing more.
//! The journal keeps their scored completions, and a resumed run continues them.

use tina_base::{Purpose, RoundId};

use crate::{Command, RunOutcome, Scheduler, learner::Batch};

impl Scheduler {
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Whether a pause or a stop lets this step or evaluation begin.
    pub(super) fn may_begin(&self, id: RoundId) -> bool {
        // A pause lets the open steps finish, and these can't be trained before a due evaluation.
        let unblocks_steps = id.purpose() == Purpose::Eval && self.rounds.newest_step().is_some();
        self.stop_after.is_none() && (!self.paused || unblocks_steps)
    }

    /// Makes `step` the run's last, or the step that the learner is training if that is later. The
    /// final evaluation still follows. Returns false if the run would have ended by then anyway.
    pub fn end_after(&mut self, step: u64) -> bool {
        let earliest = self.batch.as_ref().map_or(self.done.steps(), Batch::step);
        let planned = self.plan.steps;
        self.plan.steps = step.max(earliest).min(planned);
        self.drop_steps_after(self.plan.steps);
        self.plan.steps < planned
    }

    /// Frees the workers, the rewards and the environment for the work that remains.
    fn drop_steps_after(&mut self, last: u64) {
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

    /// Like [`Scheduler::end_after`], for the newest finished step.
    pub fn end_here(&mut self) -> bool {
        self.end_after(self.done.steps())
    }

    /// From now on no new step begins, and the run ends after the current one.
    pub(super) fn stop(&mut self) {
        // A paced run abandons a step that is still being sampled, because its caller may be gone,
        // and with it the reward functions.
        let is_sampling = self.rounds.newest_step().is_some() && !self.plan.is_paced;
        let is_under_way = is_sampling || self.batch.is_some();
        let last = self.done.steps() + u64::from(is_under_way);
        let last = *self.stop_after.get_or_insert(last);
        self.drop_steps_after(last);
        // A pause suspends the timeouts for missing workers, without which a stop could wait forever.
        self.paused = false;
    }

    /// Whether a stop was requested, and the step in progress at that time has finished or has to
    /// wait: for an evaluation, which no longer opens, or for a process that may never connect.
    pub(super) fn has_stopped(&self) -> bool {
        let Some(last) = self.stop_after else {
            return false;
        };
        let can_finish = self.rounds.open.contains_key(&RoundId::train(last))
            && last <= self.plan.steps
            && !self.done.eval_is_due(&self.plan);
        (self.batch.is_none() && !can_finish) || self.awaits_connection()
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
        needs_workers && self.workers.open.is_empty()
    }

    /// Whether a step or evaluation remains.
    pub(super) fn has_work_left(&self) -> bool {
        !self.is_between_rounds() || self.next_round().is_some()
    }

    pub(super) fn finish(&mut self) {
        self.over = Some(RunOutcome::Done);
        self.out.push(Command::Finish {
            stopped_early: self.has_work_left(),
        });
    }
}
