//! Timeouts for workers and learners that never connect, stop sending heartbeats, or hang.

use std::time::Duration;

use super::{Scheduler, address::StreamId, types::Command, workers::Worker};

impl Scheduler {
    pub(super) fn check_deadlines(&mut self) {
        if self.is_complete_and_learner_is_gone() {
            return self.finish();
        }
        self.check_missing();
        if self.end.is_some() {
            return;
        }
        let workers = self.workers.open.values();
        let workers = workers.map(|one| (one.stream, one.last_seen, self.plan.worker_timeout));
        let learner = self.learner.iter();
        let learner = learner.map(|one| (one.stream, one.last_seen, self.plan.learner_timeout));
        let silent: Vec<(StreamId, Duration)> = workers
            .chain(learner)
            .filter(|(_, last_seen, patience)| self.now > *last_seen + *patience)
            .map(|(stream, _, patience)| (stream, patience))
            .collect();
        for (stream, patience) in silent {
            let reason = format!("silent for {:.1} s", patience.as_secs_f64());
            self.close(stream, reason);
        }
        // A worker or learner that missed its heartbeats may reconnect, but one that hangs is told
        // to exit.
        for (stream, who, reason) in self.stuck() {
            self.out
                .push(Command::Warn(format!("{who} is told to exit; {reason}")));
            self.lost(stream, &reason);
            self.out.push(Command::Stop(stream, reason));
        }
    }

    /// Passes the time up to `now`, in which the coordinator itself didn't run. Nobody else is late or
    /// slow because of that, so it counts as waiting, and the deadlines move.
    pub fn skip_stall(&mut self, now: Duration) {
        let stall = now.saturating_sub(self.now);
        self.now += stall;
        self.waits_until += stall;
        self.timeline.phases.wait += stall.as_secs_f64();

        for worker in self.workers.open.values_mut() {
            worker.last_seen += stall;
            worker.progress += stall;
        }
        if let Some(learner) = &mut self.learner {
            learner.last_seen += stall;
            learner.progress += stall;
        }
        if let Some(since) = &mut self.missing_since {
            *since += stall;
        }
        if !self.begun {
            self.step_since += stall;
        }
    }

    /// Whether a resumed run has all its results on disk, and has waited long enough for a learner.
    ///
    /// If the coordinator crashed after telling the other processes to exit, none of them will
    /// return. If it crashed just before, they are trying to reconnect, and the wait lets them hear
    /// that the run is done.
    fn is_complete_and_learner_is_gone(&self) -> bool {
        let has_waited = self.now > self.plan.learner_timeout.min(self.plan.start_timeout);
        self.was_complete_at_start() && has_waited && self.learner.is_none()
    }

    pub(super) fn was_complete_at_start(&self) -> bool {
        let latest = self.done.versions.last();
        let is_saved =
            latest.is_some_and(|version| Some(version.digest) == self.plan.saved_adapter);
        is_saved && self.next_round().is_none() && self.may_finish() && self.policy.is_none()
    }

    pub(super) fn restart_start_timeout(&mut self) {
        self.missing_since = None;
        if !self.begun {
            self.step_since = self.now;
        }
    }

    /// Ends a run that can't go on because no worker or learner connects.
    fn check_missing(&mut self) {
        if self.is_catching_up() {
            self.step_since = self.now;
        }
        let missing = self.missing();
        if missing.is_none() || self.paused {
            self.missing_since = None;
        }
        if self.paused {
            return;
        }
        let patience = self.plan.start_timeout;
        let seconds = patience.as_secs_f64();
        if !self.begun && self.now > self.step_since + patience {
            let reason = format!(
                "the run could not begin within {seconds:.0} s (cluster.start_timeout_s): {}",
                missing.unwrap_or_default()
            );
            return self.fail(reason);
        }
        let Some(missing) = missing else { return };
        let since = *self.missing_since.get_or_insert(self.now);
        if self.now > since + patience {
            let reason = format!(
                "the run made no progress for {seconds:.0} s (cluster.start_timeout_s): {missing}"
            );
            self.fail(reason);
        } else if let Some(reason) = self.all_refused().or_else(|| self.unloadable_adapter()) {
            self.fail(reason);
        }
    }

    /// Returns the stream, the name and an explanation for each worker or learner that hangs. A
    /// hung process still sends heartbeats, because they come from a separate thread.
    fn stuck(&mut self) -> Vec<(StreamId, String, String)> {
        let (now, patience, policy) = (self.now, self.plan.progress_timeout, self.policy());
        let limit = format!("{} s (cluster.progress_timeout_s)", patience.as_secs_f64());
        let mut stuck = Vec::new();
        for worker in self.workers.open.values_mut() {
            if !worker.has_work(policy) {
                worker.progress = now;
            } else if now > worker.progress + patience {
                let what = match worker.in_flight.len() {
                    0 => "loading an adapter".to_owned(),
                    count => format!("{count} samples in flight"),
                };
                let reason = format!("stuck: no progress for {limit}, {what}");
                stuck.push((worker.stream, format!("worker {}", worker.id), reason));
            }
        }
        if let Some(learner) = &mut self.learner {
            // While judges rank its batch, the learner has nothing to work on.
            if !learner.busy || self.timeline.is_ranking {
                learner.progress = now;
            } else if now > learner.progress + patience {
                let reason = format!("stuck: no progress with its batch for {limit}");
                stuck.push((learner.stream, "the learner".to_owned(), reason));
            }
        }
        stuck
    }

    /// Returns an error message if all of an evaluation's own workers have given up on an adapter,
    /// such as one whose weights are finite and whose log-probs aren't.
    fn unloadable_adapter(&self) -> Option<String> {
        if !self.has_fixed_policies() || !self.have_launched_workers_connected() {
            return None;
        }
        if !self.workers.on_duty().all(Worker::gave_up_loading) {
            return None;
        }
        let error = self.workers.on_duty().next()?.load_error.as_ref()?;
        Some(format!(
            "no worker can load the adapter: {error}. Evaluate another checkpoint"
        ))
    }

    /// Returns an error message if all locally started workers have connected and the scheduler has
    /// rejected every worker. Neither waiting nor a restart would help then.
    fn all_refused(&self) -> Option<String> {
        if !self.have_launched_workers_connected() {
            return None;
        }
        let reason = |worker: &Worker| Some(format!("{}: {}", worker.id, worker.refused.as_ref()?));
        let reasons: Option<Vec<String>> = self.workers.on_duty().map(reason).collect();
        reasons.map(|reasons| format!("all workers are refused; {}", reasons.join("; ")))
    }

    fn have_launched_workers_connected(&self) -> bool {
        let launched = self.launched_workers();
        launched > 0 && self.workers.on_duty().count() >= launched
    }
}
