//! The scheduler's state, for status reports.

use tina_base::Purpose;
use tina_proto::v1;
use tina_results::end::EndReason;

use crate::{
    Scheduler,
    rounds::round::Round,
    workers::{Worker, condition::WorkerCondition, duty::Duty},
};

impl Scheduler {
    pub fn phase(&self) -> v1::Phase {
        match &self.end {
            Some(reason) if reason.error().is_some() => return v1::Phase::Failed,
            Some(_) => return v1::Phase::Done,
            None => {}
        }
        if self.stop_request.is_some() {
            return v1::Phase::Stopping;
        }
        if self.awaits_eval_results {
            return v1::Phase::Evaluating;
        }
        match (&self.policy, self.rounds.open.values().next(), &self.batch) {
            (None, ..) => v1::Phase::Starting,
            (_, Some(round), _) if round.id.purpose() == Purpose::Eval => v1::Phase::Evaluating,
            (_, Some(round), Some(_)) if !round.has_pending() && round.in_flight == 0 => {
                v1::Phase::Learning
            }
            (_, Some(_), _) => v1::Phase::Sampling,
            (_, None, Some(_)) => v1::Phase::Learning,
            (_, None, None) if self.paused => v1::Phase::Paused,
            (_, None, None) if self.done.versions.len() == 1 && self.done.evals.is_empty() => {
                v1::Phase::Starting
            }
            (_, None, None) => v1::Phase::Syncing,
        }
    }

    /// Whether the learner is loading its model or training, and isn't waiting for a judge's ranking.
    pub fn is_learner_computing(&self) -> bool {
        let learner = self.learner.as_ref();
        learner.is_some_and(|learner| !learner.is_idle()) && !self.timeline.is_ranking
    }

    /// Whether this worker is loading a model or an adapter, or is sampling.
    pub fn is_worker_computing(&self, id: &str) -> bool {
        let Some(worker) = self.workers.with_id(id) else {
            return false;
        };
        let is_loading = worker.model_digest.is_none() || worker.loading_since.is_some();
        let has_work = is_loading || !worker.in_flight.is_empty();
        has_work && worker.refused.is_none() && !self.is_unresponsive(worker)
    }

    /// The scheduler's part of a status report.
    pub fn snapshot(&self) -> v1::RunStatus {
        let round = self.rounds.open.values().find(|round| !round.is_complete());
        let counts = self.rounds.open.values().map(Round::group_counts);
        let (waiting, complete) = counts.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let in_flight: usize = self.rounds.open.values().map(|round| round.in_flight).sum();
        let learner = self.learner.as_ref();
        let (phase_done, phase_total) = match (round, learner) {
            (Some(round), _) => (self.finished_samples(round) as u32, round.total() as u32),
            (None, Some(learner)) => (learner.heartbeat.done, learner.heartbeat.total),
            (None, None) => (0, 0),
        };
        let sampling = self.sampling_progress(round);

        v1::RunStatus {
            phase: self.phase().into(),
            step: self.done.steps(),
            version: self.done.versions.last().map(|&version| version.into()),
            workers: self.worker_statuses(),
            learner: learner.map(|learner| v1::LearnerStatus {
                learner_id: learner.id.clone(),
                address: learner.address.to_string(),
                device: learner.device.clone(),
                phase: learner.heartbeat.phase.clone(),
                version: learner.held.map(Into::into),
                seconds_since_heartbeat: (self.now - learner.last_seen).as_secs_f64(),
                done: learner.heartbeat.done,
                total: learner.heartbeat.total,
                trainable_parameters: learner.trainable_parameters,
                model_parameters: learner.model_parameters,
            }),
            queues: Some(v1::QueueDepths {
                groups_waiting: waiting,
                samples_in_flight: in_flight as u32,
                groups_complete: complete,
            }),
            phase_done,
            phase_total,
            phase_tokens: sampling.phase_tokens,
            phase_remaining_seconds: sampling.phase_remaining_seconds,
            tokens_in_flight: sampling.tokens_in_flight,
            error: self
                .end
                .as_ref()
                .and_then(EndReason::error)
                .unwrap_or_default()
                .to_owned(),
            message: self.message(),
            ..v1::RunStatus::default()
        }
    }

    /// If a reward scores whole rounds, no sample is done before the last one has arrived.
    fn finished_samples(&self, round: &Round) -> usize {
        if self.plan.scores_whole_rounds {
            round.done + round.arrived()
        } else {
            round.done
        }
    }

    fn worker_statuses(&self) -> Vec<v1::WorkerStatus> {
        let open = self.workers.open.values();
        let open = open.map(|worker| self.worker_status(worker, self.worker_condition(worker)));
        let departed = self.workers.departed.values();
        let departed =
            departed.map(|(worker, departure)| self.worker_status(worker, departure.condition()));
        let mut all: Vec<v1::WorkerStatus> = open.chain(departed).collect();
        all.sort_by(|a, b| a.worker_id.cmp(&b.worker_id));
        all
    }

    fn worker_status(&self, worker: &Worker, condition: WorkerCondition<'_>) -> v1::WorkerStatus {
        let usage = worker.activity.usage(self.now);
        v1::WorkerStatus {
            worker_id: worker.id.to_string(),
            address: worker.address.to_string(),
            device: worker.device.clone(),
            slots: worker.slots,
            slots_used: worker.in_flight.len() as u32,
            tokens_per_second: worker.heartbeat.tokens_per_second,
            tokens_total: worker.heartbeat.tokens_total,
            version: worker.loaded.map(Into::into),
            seconds_since_heartbeat: (self.now - worker.last_seen).as_secs_f64(),
            state: condition.to_string(),
            state_code: condition.state().into(),
            probe_diff_max: f64::from(worker.probe_diff),
            kv_bytes: worker.heartbeat.kv_bytes,
            kv_limit_bytes: worker.heartbeat.kv_limit_bytes,
            peak_rss_bytes: worker.heartbeat.peak_rss_bytes,
            draft_tokens_total: worker.heartbeat.draft_tokens_total,
            accepted_tokens_total: worker.heartbeat.accepted_tokens_total,
            passes_total: worker.heartbeat.passes_total,
            failures: worker.health.failures,
            busy_seconds: usage.busy.as_secs_f64(),
            idle_seconds: usage.idle.as_secs_f64(),
            tokens_per_busy_second: worker.activity.tokens_per_busy_second(self.now),
        }
    }

    fn worker_condition<'a>(&self, worker: &'a Worker) -> WorkerCondition<'a> {
        if let Some(reason) = &worker.refused {
            WorkerCondition::Refused(reason)
        } else if worker.duty == Duty::Draining {
            WorkerCondition::Draining
        } else if worker.duty == Duty::Standby {
            WorkerCondition::Standby
        } else if worker.model_digest.is_none() {
            WorkerCondition::Loading
        } else if let Some(error) = &worker.load_error {
            WorkerCondition::SyncFailed(error)
        } else if let Some(failing) = worker.health.failure_status() {
            failing
        } else if self.is_unresponsive(worker) {
            WorkerCondition::Unresponsive
        } else if worker.loaded.is_some() && worker.loaded == self.policy() {
            WorkerCondition::Ready
        } else if worker.is_behind {
            WorkerCondition::SyncingSlowly(worker.load_time)
        } else {
            WorkerCondition::Syncing
        }
    }

    /// The most important message for the user. It is empty if all is well.
    pub(crate) fn message(&self) -> String {
        if self.end.is_some() {
            String::new()
        } else if let Some(missing) = self.missing() {
            missing
        } else if self.stop_request.is_some() {
            "finishing this step, then stopping".into()
        } else if self.paused && self.is_between_rounds() {
            "`tina control resume` continues the run".into()
        } else if self.paused {
            "pausing after this step".into()
        } else if self.version_to_replay_from().is_some() {
            "the learner is repeating the steps after its checkpoint".into()
        } else {
            String::new()
        }
    }

    /// If the run is waiting for a worker or the learner, describes which one and why it isn't
    /// ready.
    pub(super) fn missing(&self) -> Option<String> {
        if self.is_catching_up() {
            return None;
        }
        let needs_learner = !self.has_fixed_policies()
            && (self.policy.is_none() || self.batch.is_some() || self.awaits_upload());
        match &self.learner {
            None if needs_learner => return Some("waiting for a learner to connect".into()),
            Some(learner) if needs_learner && learner.held.is_none() => {
                return Some("the learner is loading the model".into());
            }
            _ => {}
        }
        let needs_worker = self.rounds.open.values().any(|round| !round.is_complete())
            || (self.is_between_rounds() && !self.is_synced() && !self.next_step_is_offline_sft());
        let at_work = |worker: &Worker| {
            !worker.in_flight.is_empty() || self.worker_condition(worker) == WorkerCondition::Ready
        };
        if !needs_worker || self.workers.open.values().any(at_work) {
            return None;
        }
        let troubled = self.workers.open.values().find_map(|worker| {
            let known = worker.refused.clone().or(worker.load_error.clone());
            let reason = known.or_else(|| Some(worker.health.failure_status()?.to_string()))?;
            Some(format!("no worker can sample; {}: {reason}", worker.id))
        });
        let mut workers = self.workers.on_duty().peekable();
        let awaited = if workers.peek().is_none() {
            "waiting for a rollout worker to connect"
        } else if workers.all(|worker| worker.model_digest.is_none()) {
            "the rollout workers are loading the model"
        } else if self.workers.usable().all(|one| self.is_unresponsive(one)) {
            "the rollout workers aren't responding"
        } else {
            "the rollout workers are loading the adapter"
        };
        Some(troubled.unwrap_or_else(|| awaited.into()))
    }

    /// Returns how many completions the scheduler holds in memory, so that tests can check that the
    /// number is bounded.
    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        let rounds = self.rounds.open.values();
        let rounds = rounds.chain(self.batch.as_ref().map(|batch| &batch.round));
        let waiting = self.rounds.restored.len() + self.rounds.early.len();
        rounds.map(Round::total).sum::<usize>() + waiting
    }
}
