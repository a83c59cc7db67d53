//! Executes the orders to pause and stop, enforces the limits of time and cost, and
//! determines why the run has ended.

use std::net::IpAddr;

use tina_run::{EndReason, StopCause};
use tina_scheduler::Event;

use super::{EventLoop, RunEnd};
use crate::services::Order;

/// What has happened that may end the run. The scheduler only knows whether work is left.
#[derive(Default)]
pub(super) struct EndCauses {
    /// Why the run was asked to stop after the current step.
    stop: Option<EndReason>,
    /// Why an earlier step than the planned one was made the last.
    pub(super) shortened: Option<EndReason>,
    pub(super) lacks_signal: bool,
}

impl EndCauses {
    pub(super) fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }
}

impl EventLoop {
    pub(super) fn obey_operator(&mut self, order: Order, address: Option<IpAddr>) {
        let operator = StopCause::Operator(address);
        match order {
            Order::Pause => {
                self.reporter
                    .announce(format!("pause ordered by {operator}"));
                self.handle(Event::Pause);
            }
            Order::Resume => {
                self.reporter
                    .announce(format!("resume ordered by {operator}"));
                self.handle(Event::Resume);
            }
            Order::Stop => {
                self.reporter
                    .announce(format!("stop ordered by {operator}"));
                self.stop(EndReason::Stopped(operator));
            }
        }
    }

    /// Ends the run after the current step, without an evaluation. The first reason counts.
    pub(super) fn stop(&mut self, reason: EndReason) {
        self.causes.stop.get_or_insert(reason);
        self.handle(Event::Stop);
    }

    /// Ends the run without waiting for the current step.
    pub(super) fn interrupt(&mut self, cause: StopCause) {
        if !matches!(self.causes.stop, Some(EndReason::Stopped(_))) {
            self.causes.stop = Some(EndReason::Stopped(cause));
        }
        self.outcome = Some(RunEnd::Interrupted);
    }

    /// Makes the run end after the last step that fits into its limit.
    pub(super) fn shorten_to_limit(&mut self) {
        let Some(budget) = self.reporter.budget(&self.scheduler) else {
            return;
        };
        let last = budget.last_step(self.scheduler.steps_done(), self.scheduler.steps_begun());
        let is_shortened = last.is_some_and(|last| self.scheduler.end_after(last));
        if is_shortened && self.causes.shortened.is_none() {
            self.causes.shortened = Some(EndReason::from(budget.key));
            self.reporter.warn(format!(
                "{} is nearly reached, so the run begins no further step; to continue, \
                 raise the limit and use `--resume`",
                budget.key
            ));
        }
    }

    /// Ends a run that has reached its limit, whatever it is doing. Its machines cost money also while
    /// it waits.
    pub(super) fn enforce_limit(&mut self) {
        let Some(budget) = self.reporter.budget(&self.scheduler) else {
            return;
        };
        if self.outcome.is_some() || !budget.is_spent() {
            return;
        }
        let when = if self.scheduler.is_paused() {
            "during a pause"
        } else if self.failures.is_down() {
            "while a reward was down"
        } else if self.scheduler.awaits_connection() {
            "while a worker or the learner was missing"
        } else if budget.is_grace_over() {
            "before the current step or evaluation was done"
        } else {
            return;
        };

        self.reporter.warn(format!(
            "{} was reached {when}, so the run ends; to continue, raise the limit and use `--resume`",
            budget.key
        ));
        self.causes.stop.get_or_insert(EndReason::from(budget.key));
        self.handle(Event::Halt);
    }

    pub(in crate::driver) fn end_reason(&self, outcome: &RunEnd) -> EndReason {
        let causes = &self.causes;
        let has_done_all = self.scheduler.has_fixed_policies()
            || self.scheduler.steps_done() >= self.config.run.steps;
        match outcome {
            RunEnd::Failed(error) if causes.lacks_signal => EndReason::NoSignal(error.clone()),
            RunEnd::Failed(error) => EndReason::Failed(error.clone()),
            RunEnd::Interrupted
            | RunEnd::Finished {
                stopped_early: true,
            } => {
                let unknown = EndReason::Stopped(StopCause::Unknown);
                causes.stop.clone().unwrap_or(unknown)
            }
            RunEnd::Finished { .. } if has_done_all => EndReason::Finished,
            RunEnd::Finished { .. } => causes.shortened.clone().unwrap_or(EndReason::StopAfter),
        }
    }
}
