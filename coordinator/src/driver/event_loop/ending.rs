//! Executes the orders to pause and stop, and the decisions of the stop policy. Then ends the run.

use std::{net::IpAddr, time::Duration};

use tina_base::RoundId;
use tina_run::{EndReason, StopCause, folder::RunFolder, journal::JournalWrite};
use tina_scheduler::{
    Event, RunProgress, Standstill, StopDecision, StopMessage, StopPolicy, StopTime,
};
use tokio::{
    sync::mpsc::UnboundedReceiver,
    time::{Instant, sleep},
};

use super::{EventLoop, TaskResult, first_failure};
use crate::{
    CoordinatorError, Interruption, RunEvent, RunSummary,
    services::{Order, Outbox},
};

/// How long an ending run waits for the adapter of its last step, if that is still being uploaded.
/// Most of a preempted machine's 30 seconds must remain for saving the run.
const UPLOAD_WAIT: Duration = Duration::from_secs(10);
const UPLOAD_WAIT_IF_INTERRUPTED: Duration = Duration::from_secs(2);
const UPLOAD_CHECK_INTERVAL: Duration = Duration::from_millis(10);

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
                self.handle(Event::Stop(operator));
            }
        }
    }

    /// Ends the run without waiting for the current step.
    pub(super) fn interrupt(&mut self, cause: StopCause) {
        if self.scheduler.end_reason().is_none() {
            self.scheduler.interrupt(cause);
            self.is_interrupted = true;
        }
    }

    pub(super) fn fail(&mut self, error: String) {
        self.apply_stop(StopDecision {
            when: StopTime::Now,
            reason: EndReason::Failed(error),
            message: None,
        });
    }

    /// Makes one of the policy's checks, and executes its decisions.
    pub(super) fn consult_stop_policy<D: IntoIterator<Item = StopDecision>>(
        &mut self,
        check: fn(&mut StopPolicy, &RunProgress<'_>) -> D,
    ) {
        // A standalone evaluation has no training to cut short.
        if self.scheduler.has_fixed_policies() {
            return;
        }
        let progress = self.reporter.progress(&self.scheduler);
        for decision in check(&mut self.stop_policy, &progress) {
            self.apply_stop(decision);
        }
    }

    pub(super) fn enforce_limit(&mut self) {
        if self.scheduler.end_reason().is_none()
            && !self.scheduler.only_rebuilds()
            && let Some(budget) = self.reporter.budget(&self.scheduler)
            && let Some(decision) = StopPolicy::at_limit(&budget, self.standstill())
        {
            self.apply_stop(decision);
        }
    }

    fn standstill(&self) -> Option<Standstill> {
        if self.scheduler.is_paused() {
            Some(Standstill::Pause)
        } else if self.scoring.failures.is_down() {
            Some(Standstill::RewardOutage)
        } else if self.scheduler.awaits_connection() {
            Some(Standstill::MissingProcess)
        } else {
            None
        }
    }

    fn apply_stop(&mut self, decision: StopDecision) {
        match decision.message {
            Some(StopMessage::Note(text)) => self.reporter.send(RunEvent::Note(text)),
            Some(StopMessage::Warning(text)) => self.reporter.warn(text),
            None => {}
        }
        for command in self.scheduler.apply_stop(decision.when, decision.reason) {
            self.execute(command);
        }
    }

    /// Flushes everything to disk, stops the workers and the learner, and builds the summary.
    pub(in crate::driver) async fn end(
        mut self,
        mut reason: EndReason,
        folder: &RunFolder,
        results: &mut UnboundedReceiver<TaskResult>,
    ) -> Result<RunSummary, CoordinatorError> {
        // The shutdown may wait for checkpoints and uploads, during which a judge would still be paid.
        self.cancel_rounds_from(RoundId::eval(0));
        self.reloader.cancel();

        self.receive_last_adapter().await;
        self.reporter.report_end(reason.clone(), &self.scheduler);
        if self.is_interrupted {
            // Don't wait for the workers and the learner. A resumed run restarts them.
            self.stop_roles(&reason);
        }

        let counters = self.reporter.counters(&self.scheduler);
        self.shared.journal.write(JournalWrite::Counters(counters));
        if let Some(saving) = self.changes.saving.take() {
            let _ = saving.await; // It reports its failure to `results`.
        }
        let flushed = self.shared.journal.flush().await;
        self.policies.close().await;
        if let Some(error) = first_failure(results)
            && reason.error().is_none()
            && !self.is_interrupted
        {
            reason = EndReason::Failed(error);
        }

        // Stop the workers and the learner only once everything is on disk. Stopped processes don't
        // reconnect, and a coordinator that dies before writing its last records needs them again.
        self.stop_roles(&reason);

        let steps = self.scheduler.steps_done();
        if self.is_interrupted {
            return Err(CoordinatorError::Interrupted(Interruption {
                reason,
                steps,
            }));
        }
        if let Some(error) = reason.error() {
            return Err(CoordinatorError::Failed {
                reason: error.to_owned(),
                steps,
                run_dir: folder.path().to_owned(),
            });
        }
        flushed?;
        Ok(self.reporter.summary(steps, &counters, folder, reason))
    }

    /// A step may be recorded before its adapter has arrived. Without this wait, `adapters/latest` would
    /// be one step behind.
    async fn receive_last_adapter(&mut self) {
        let patience = if self.is_interrupted {
            UPLOAD_WAIT_IF_INTERRUPTED
        } else {
            UPLOAD_WAIT
        };
        let deadline = Instant::now() + patience;

        loop {
            self.policies.save_current(self.reporter.now());
            let Some(version) = self.policies.awaited() else {
                return;
            };
            let has_left = self.roles.learners.values().all(Outbox::is_closed);
            if has_left || Instant::now() >= deadline {
                return self.reporter.warn(format!(
                    "the learner hasn't delivered the adapter of step {}, so adapters/latest is older; \
                     --resume rebuilds it",
                    version.step
                ));
            }
            sleep(UPLOAD_CHECK_INTERVAL).await;
        }
    }

    /// Tells the workers and the learner to exit. The command includes the reason, and says whether
    /// the run has ended permanently.
    fn stop_roles(&mut self, reason: &EndReason) {
        if let Some(error) = reason.error() {
            self.roles
                .stop_all(&format!("the run failed: {error}"), true);
        } else if matches!(reason, EndReason::Stopped(_)) {
            self.roles.stop_all("the run was stopped", false);
        } else {
            self.roles.stop_all("the run is done", true);
        }
    }
}
