//! Executes the orders to pause and stop, and determines why the run has ended.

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
    is_paused: bool,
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
                self.causes.is_paused = true;
                self.handle(Event::Pause);
            }
            Order::Resume => {
                self.reporter
                    .announce(format!("resume ordered by {operator}"));
                self.causes.is_paused = false;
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

    /// Limits are otherwise checked after each step, but a paused run has no steps, and its machines
    /// still cost money.
    pub(super) fn check_limit_while_paused(&mut self) {
        if self.causes.is_paused
            && self.causes.stop.is_none()
            && let Some(key) = self.reporter.exceeded_limit(&self.scheduler)
        {
            self.reporter.warn(format!(
                "{key} was reached during a pause, so the run ends; to continue, raise the limit and \
                 use `--resume`"
            ));
            self.stop(EndReason::from_limit_key(key));
        }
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
