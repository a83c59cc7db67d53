//! Schedules the learner: welcomes it, sends it batches, and records its results.
//!
//! 1. The learner says Hello, loads its checkpoint, and reports which version it holds.
//! 2. If that version is the newest one in the journal (the run's database), the run continues. If
//!    it is older, the learner repeats the later steps with batches from the journal.
//! 3. Each result of a batch becomes the next policy version.
//!
//! The learner only gets the batch for step `n+1` while it holds the weights of step `n`.

use std::time::Duration;

use tina_base::{RoundId, Version, device::DeviceName};
use tina_metrics::{Metric, Metrics, StepRecord, wire};
use tina_proto::v1;

use crate::{
    Address, Command, Scheduler, StepDone, StreamId,
    direct::device_name,
    numerics::Numerics,
    policy::{Policy, Probe},
    rounds::round::Round,
    workers::{
        Worker,
        membership::{Departure, describe_join},
        probe_history::is_clear_update,
    },
};

#[derive(Debug, Default)]
pub(super) struct Learner {
    pub(super) stream: StreamId,
    pub(super) id: String,
    pub(super) address: Address,
    pub(super) device: Option<v1::DeviceInfo>,
    pub(super) last_seen: Duration,
    /// When the learner last made progress on its batch, or was last idle.
    pub(super) progress: Duration,
    pub(super) heartbeat: v1::LearnerHeartbeat,
    pub(super) trainable_parameters: u64,
    pub(super) model_parameters: u64,
    /// The policy version that the learner holds, or `None` while it loads the model.
    pub(super) held: Option<Version>,
    pub(super) busy: bool,
}

impl Learner {
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_some() && !self.busy
    }
}

/// The batch that the learner trains on, or will train on next.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) round: Round,
    /// The timings of sampling and scoring.
    metrics: Metrics,
    since: Duration,
    sent: bool,
}

impl Batch {
    pub(super) fn new(round: Round, metrics: Metrics, now: Duration) -> Self {
        Self {
            round,
            metrics,
            since: now,
            sent: false,
        }
    }

    pub(super) fn step(&self) -> u64 {
        self.round.id.step()
    }
}

impl Scheduler {
    pub(super) fn learner_hello(
        &mut self,
        stream: StreamId,
        address: Address,
        hello: v1::LearnerHello,
    ) {
        if self.has_fixed_policies() {
            let reason = "this is an evaluation: nothing is trained, no learner is needed";
            return self.out.push(Command::Stop(stream, reason.to_owned()));
        }
        if let Some(other) = &self.learner {
            if other.id != hello.learner_id || !other.address.is_same_process(&address) {
                // Two learners that kept replacing each other would make no progress. If the
                // current one is dead, its timeout will remove it.
                let reason = format!(
                    "this run has a learner already ({}, {}); stop that one first",
                    other.id, other.address
                );
                return self.out.push(Command::Close(stream, reason));
            }
            self.close(other.stream, "the same learner connected again".to_owned());
        }
        let joined = describe_join(hello.device.as_ref(), &address);
        self.out
            .push(Command::Announce(format!("learner {joined}")));
        self.learner = Some(Learner {
            stream,
            id: hello.learner_id,
            address,
            device: hello.device,
            last_seen: self.now,
            progress: self.now,
            heartbeat: v1::LearnerHeartbeat {
                phase: "loading".into(),
                ..Default::default()
            },
            ..Learner::default()
        });
        let resume = self.done.versions.last().copied();
        self.out.push(Command::WelcomeLearner(stream, resume));
    }

    /// Whether the learner is repeating the recorded steps that are newer than its checkpoint.
    /// Workers have no policy version to sample with until the learner has caught up.
    pub(super) fn is_catching_up(&self) -> bool {
        let rebuilds_policy = self.awaits_upload() && self.version_to_replay_from().is_some();
        let is_busy = self.learner.as_ref().is_some_and(|learner| learner.busy);
        (self.policy.is_none() || rebuilds_policy) && is_busy
    }

    /// Returns the learner if `stream` is the learner's connection, and records that the learner is
    /// alive.
    fn learner_lives(&mut self, stream: StreamId) -> Option<&mut Learner> {
        let learner = self.learner.as_mut();
        let learner = learner.filter(|learner| learner.stream == stream)?;
        learner.last_seen = self.now;
        Some(learner)
    }

    pub(super) fn learner_heartbeat(&mut self, stream: StreamId, mut beat: v1::LearnerHeartbeat) {
        let warnings = std::mem::take(&mut beat.warnings);
        let now = self.now;
        let Some(learner) = self.learner_lives(stream) else {
            return;
        };
        if learner.heartbeat != beat {
            learner.progress = now;
        }
        let is_training = beat.operations_total != learner.heartbeat.operations_total;
        learner.heartbeat = beat;
        let is_ready = learner.held.is_some();
        for warning in warnings {
            self.out.push(Command::Warn(format!("learner: {warning}")));
        }

        // A learner that has reconnected becomes ready only after its step, which may take hours.
        if is_training && !is_ready {
            self.restart_start_timeout();
        }
    }

    pub(super) fn remove_learner(&mut self, stream: StreamId, departure: &Departure) {
        let removed = self.learner.take_if(|learner| learner.stream == stream);
        if removed.is_none() {
            return;
        }
        let line = format!("learner {}", departure.describe());
        self.out.push(departure.announce(line));
        if let Some(batch) = &mut self.batch {
            batch.sent = false;
        }
    }

    pub(super) fn learner_failed(&mut self, stream: StreamId, reason: String) {
        if self.learner_lives(stream).is_some() {
            self.fail(reason);
        }
    }

    /// Ends the run. The workers that sampled the batch also sampled the other open steps, and the newest
    /// evaluation if their plan has one at that step. A resumed run repeats all of those.
    pub(super) fn batch_refused(&mut self, stream: StreamId, refused: &v1::BatchRefused) {
        if self.learner_lives(stream).is_none() {
            return;
        }

        let v1::BatchRefused { step, error } = refused;
        // A replayed batch has been trained on before, and says nothing about the present workers.
        if let Some(&newest) = self.done.versions.last()
            && *step > newest.step
        {
            if self.done.eval_is_planned(&self.plan) {
                self.discard_work_since(newest);
            } else {
                self.drop_open_rounds();
                self.out.push(Command::DiscardOpenSteps(newest.step));
            }
        }
        self.fail(format!(
            "the learner refused the batch of step {step}: {error}"
        ));
    }

    pub(super) fn learner_ready(
        &mut self,
        stream: StreamId,
        version: Version,
        ready: v1::LearnerReady,
    ) {
        let Some(learner) = self.learner_lives(stream) else {
            return;
        };
        learner.device = ready.device.or(learner.device.take());
        learner.trainable_parameters = ready.trainable_parameters;
        learner.model_parameters = ready.model_parameters;
        learner.held = Some(version);
        if !ready.warning.is_empty() {
            self.out.push(Command::Warn(ready.warning));
        }
        let model = self.model_digest.get_or_insert(ready.model_digest.clone());
        if *model != ready.model_digest {
            let reason = format!(
                "the learner loaded the model {}, but the run began with {model}: the model's \
                 files changed; restore them, or start a new run",
                ready.model_digest
            );
            return self.fail(reason);
        }
        self.check_models();
        match (self.done.versions.last().copied(), ready.last_result) {
            (None, _) if version.step > 0 => {
                let reason = format!(
                    "the learner holds step {} of an earlier run of this name, but the journal is \
                     empty: remove the run's folder, or choose another run.name",
                    version.step
                );
                self.fail(reason);
            }
            (None, _) => {
                self.done.versions.push(version);
                self.out
                    .push(Command::RecordStart(version, ready.model_digest));
                self.adopt(version, Some(ready.probe_logprobs));
            }
            (Some(recorded), _) if version.step <= recorded.step => {
                self.take_known(version, ready.probe_logprobs);
            }
            (Some(recorded), Some(mut result)) if version.step == recorded.step + 1 => {
                // Use the log-probs that the learner has just reported for verifying weight sync.
                // The log-probs saved with the result may have been computed on another run's test
                // sequence.
                result.probe_logprobs = ready.probe_logprobs;
                self.take_missed_result(version, recorded, result);
            }
            (Some(recorded), _) => self.refuse_future(version, recorded),
        }
    }

    /// Whether the result of the next step could be recorded, if a learner that connects now already
    /// has it. That needs the batch and the settings that it was trained with.
    pub fn can_record_next_step(&self) -> bool {
        if self.policy.is_some() {
            // The learner has to go back to a step whose adapter it never delivered.
            return self.batch.is_some() && !self.awaits_upload();
        }
        let next = self.done.steps() + 1;
        if next > self.plan.steps || self.plan.settings_since == Some(self.done.steps()) {
            return false;
        }
        self.restored_round(RoundId::train(next))
            .is_some_and(|round| round.is_complete())
    }

    /// Accepts the learner's policy version when it is one step ahead of the run's database. That
    /// happens if the step's result was lost before the coordinator recorded it.
    fn take_missed_result(&mut self, version: Version, recorded: Version, result: v1::StepResult) {
        if self.batch.is_none() && self.policy.is_none() {
            // The coordinator stopped while the learner was training on a batch, so rebuild that
            // batch.
            self.adopt(recorded, None);
            // The coordinator may have stopped after sending the batch but before recording the
            // preceding evaluation. That evaluation's completions are stored, so its record can be
            // rebuilt.
            if self.done.eval_is_due(&self.plan)
                && let Some(round) = self.begin_round(RoundId::eval(recorded.step))
                && round.is_complete()
            {
                self.close_evaluation(&round, recorded);
            }
            let round = self.begin_round(RoundId::train(version.step));
            if let Some(round) = round.filter(Round::is_complete) {
                self.batch = Some(Batch::new(round, Metrics::default(), self.now));
            }
        }
        match self.batch.take_if(|batch| batch.step() == version.step) {
            Some(batch) => self.close_step(batch, version, result, 0.0),
            None => self.refuse_future(version, recorded),
        }
    }

    fn refuse_future(&mut self, version: Version, recorded: Version) {
        let reason = format!(
            "the learner's checkpoint is at step {} and the journal at step {}: the checkpoint \
             belongs to another history; remove the checkpoints after step {}, or start a new run",
            version.step, recorded.step, recorded.step
        );
        self.fail(reason);
    }

    /// Handles a learner that holds an already recorded step, and has it replay the later ones. Its
    /// arithmetic may give other adapters than the recorded ones. No step is discarded for that. The
    /// learner takes the newest adapter if that is intact, and otherwise replaces it.
    fn take_known(&mut self, version: Version, probe: Vec<f32>) {
        let is_recorded = self.done.versions.get(version.step as usize) == Some(&version);
        if version.step < self.done.steps() && self.was_complete_at_start() {
            // Users delete the checkpoints of finished runs, and a replay could take hours.
            self.finish();
        } else if version.step == 0 && !is_recorded {
            let reason = "the learner has no checkpoint, and its initial adapter isn't the one that the \
                          run began with; restore the run's checkpoints, or the folder of lora.init_from";
            self.fail(reason.to_owned());
        } else if version.step < self.done.steps() {
            self.send_replay();
        } else if !is_recorded && let Some(recorded) = self.intact_version() {
            self.restore_adapter(recorded);
        } else if !is_recorded {
            self.roll_back(version);
            self.adopt(version, Some(probe));
        } else if self.policy.is_none() {
            self.adopt(version, Some(probe));
        } else {
            self.confirm_upload(version);
        }
    }

    /// Returns the newest recorded version, if the coordinator has its adapter.
    fn intact_version(&self) -> Option<Version> {
        let newest = *self.done.versions.last()?;
        let is_intact = match &self.policy {
            Some(policy) => policy.is_published,
            None => self.plan.intact_adapter == Some(newest.digest),
        };
        is_intact.then_some(newest)
    }

    fn restore_adapter(&mut self, recorded: Version) {
        let outcome = "the run keeps the recorded adapter, with the optimiser state of the replay";
        self.warn_of_other_adapter(recorded.step, outcome);
        if let Some(learner) = &self.learner {
            self.out
                .push(Command::RestoreAdapter(learner.stream, recorded));
        }
    }

    /// Replaces the newest version, and discards what was sampled with it.
    fn roll_back(&mut self, version: Version) {
        let outcome = "the recorded adapter is gone, so the run continues with the new one";
        self.warn_of_other_adapter(version.step, outcome);
        self.discard_work_since(version);
    }

    /// The learner has failed instead if it had to compute the recorded bits.
    fn warn_of_other_adapter(&mut self, step: u64, outcome: &str) {
        self.out.push(Command::Warn(format!(
            "replaying step {step} gave an adapter that differs from the journal's, as it may with another \
             build, other numerics or micro-batches, a GPU, PyTorch or a teacher's server; {outcome}"
        )));
    }

    /// Makes `version` the newest one, and discards its evaluation and all open steps.
    fn discard_work_since(&mut self, version: Version) {
        self.drop_open_rounds();
        self.done.versions.truncate(version.step as usize);
        self.done.versions.push(version);
        self.done.evals.retain(|&step| step < version.step);
        self.out.push(Command::Rollback(version));
    }

    fn drop_open_rounds(&mut self) {
        if !self.rounds.open.is_empty() {
            self.cancel_all();
        }
        self.rounds.open.clear();
        self.rounds.restored.clear();
        self.rounds.early.clear();
        self.batch = None;
        self.timeline.is_ranking = false;
    }

    /// Makes `version` the policy version that workers sample with. `probe` holds the learner's
    /// log-probs of a fixed test sequence, which workers must reproduce to verify the weight sync.
    pub(super) fn adopt(&mut self, version: Version, probe: Option<Vec<f32>>) {
        let device = || self.learner.as_ref()?.device.as_ref();
        let probe = probe.map(|logprobs| Probe {
            whose: "the learner".to_owned(),
            logprobs,
            numerics: Numerics::from_device(device()),
        });
        let earlier = self.policy.replace(Policy {
            version,
            probe,
            follows_clear_update: false,
            is_published: true,
            since: self.now,
            synced_at: None,
        });
        if let Some(earlier) = earlier {
            self.earlier_policies.push_front(earlier);
            self.earlier_policies
                .truncate(self.plan.max_staleness as usize);
        }
        self.workers.new_policy();
    }

    /// Sends the waiting batch to the learner, if the learner holds the weights of the preceding
    /// step.
    pub(super) fn send_batch(&mut self) {
        if self.batch.as_ref().is_none_or(|batch| batch.sent) || self.is_gpu_occupied() {
            return;
        }
        if let (Some(batch), Some(learner)) = (&mut self.batch, &mut self.learner)
            && let Some(version) = self.done.base_version(batch.round.id)
            && learner.is_idle()
            && learner.held == Some(version)
        {
            batch.sent = true;
            learner.busy = true;
            let send = Command::SendBatch(learner.stream, version, batch.round.batch());
            self.out.push(send);
        }
    }

    /// Sends the next recorded batch to a learner that is behind. If the learner needs the memory of
    /// a worker's KV cache, that worker finishes its samples first.
    pub(super) fn send_replay(&mut self) {
        let Some(version) = self.version_to_replay_from() else {
            return;
        };
        let is_sampling =
            |worker: &Worker| !worker.in_flight.is_empty() && self.takes_turns_with_learner(worker);
        if self.is_gpu_occupied() || self.workers.usable().any(is_sampling) {
            return;
        }

        if let Some(learner) = &mut self.learner
            && !learner.busy
        {
            learner.busy = true;
            self.out.push(Command::ReplayBatch(learner.stream, version));
        }
    }

    /// Returns the learner's version, if the journal has later steps.
    pub(super) fn version_to_replay_from(&self) -> Option<Version> {
        let held = self.learner.as_ref()?.held;
        held.filter(|version| version.step < self.done.steps())
    }

    /// Whether a worker on one of the learner's GPUs has yet to drop samples that another worker
    /// finished first.
    fn is_gpu_occupied(&self) -> bool {
        let mut workers = self.workers.usable();
        workers.any(|worker| worker.is_cancelling && self.takes_turns_with_learner(worker))
    }

    /// In synchronous training, the learner and a worker on one of its GPUs use the same memory in turn.
    pub(super) fn takes_turns_with_learner(&self, worker: &Worker) -> bool {
        let Some(learner) = &self.learner else {
            return false;
        };
        let device = device_name(worker.device.as_ref()).map(DeviceName::hardware);
        let mut gpus = self.plan.learner_gpus.iter();
        self.plan.max_staleness == 0
            && !self.is_unresponsive(worker)
            && worker.address.machine() == learner.address.machine()
            && gpus.any(|gpu| Some(gpu.hardware()) == device)
    }

    pub(super) fn step_result(
        &mut self,
        stream: StreamId,
        version: Version,
        result: v1::StepResult,
    ) {
        if self.learner_lives(stream).is_none() {
            return;
        }
        if version.step <= self.done.steps() && self.end_training(version) {
            return self.take_known(version, result.probe_logprobs);
        }
        if self.confirm_upload(version) {
            return;
        }
        if let Some(batch) = self.take_trained_batch(version) {
            let seconds_publish = wire::learner_metrics(&result).get(Metric::SecondsPublish);
            return self.close_step(batch, version, result, seconds_publish.unwrap_or(0.0));
        }
        let text = format!(
            "the learner sent an unexpected result of step {}",
            version.step
        );
        self.out.push(Command::Warn(text));
    }

    /// Makes the learner idle with `version`. Returns false if it wasn't training that step.
    fn end_training(&mut self, version: Version) -> bool {
        let Some(learner) = &mut self.learner else {
            return false;
        };
        if !learner.busy || learner.held.map(|held| held.step + 1) != Some(version.step) {
            return false;
        }
        learner.busy = false;
        learner.held = Some(version);
        true
    }

    /// Takes the batch from which the learner has made `version`, unless that is no new step.
    pub(super) fn take_trained_batch(&mut self, version: Version) -> Option<Batch> {
        let batch = self.batch.as_ref()?;
        if batch.sent && batch.step() == version.step && self.end_training(version) {
            return self.batch.take();
        }
        None
    }

    /// Records the finished step, and makes its version the one that workers sample with.
    /// `seconds_publish` is how long the step has waited for the upload.
    pub(super) fn close_step(
        &mut self,
        batch: Batch,
        version: Version,
        result: v1::StepResult,
        seconds_publish: f64,
    ) {
        let mut metrics = wire::learner_metrics(&result);
        let times = self.end_timeline(seconds_publish);
        let follows_clear_update = is_clear_update(&metrics);

        metrics.extend(batch.metrics.iter());
        metrics.extend(times.gpus.metrics().iter());
        metrics.extend([
            (Metric::SecondsLearn, (self.now - batch.since).as_secs_f64()),
            (Metric::TokensSampled, batch.round.tokens as f64),
            (Metric::GroupsResampled, batch.round.replaced.len() as f64),
            (Metric::GroupsOutdated, f64::from(batch.round.outdated())),
        ]);
        let policy = self.policy.as_ref();
        let change = policy.and_then(|policy| policy.change(&result.probe_logprobs));
        metrics.set(Metric::PolicyChange, change);
        let with_extra_worker = self.sampling_with_extra_worker(&batch.round);
        metrics.set(Metric::SamplingWithExtraWorker, with_extra_worker);

        // With asynchronous training, steps overlap, so a step's duration is the time since the
        // previous step ended, without pauses and waiting for processes to connect.
        let seconds = if self.plan.max_staleness == 0 {
            let parts = [
                Metric::SecondsSync,
                Metric::SecondsSample,
                Metric::SecondsScore,
                Metric::SecondsLearn,
            ];
            parts.into_iter().filter_map(|part| metrics.get(part)).sum()
        } else {
            let since_last = (self.now - self.step_since).as_secs_f64();
            since_last.min(times.timeline.duration_seconds - times.phases.wait)
        };
        metrics.set(Metric::SecondsTotal, seconds);

        let record = StepRecord {
            step: version.step,
            version: Some(version.into()),
            metrics,
            phases: Some(times.phases),
            activity: times.activity,
            timeline: Some(times.timeline),
            ..StepRecord::default()
        };
        self.step_since = self.now;
        self.done.versions.push(version);
        self.out.push(Command::RecordStep(Box::new(StepDone {
            version,
            record,
            logprob_mismatch: result.apart,
            advantages: result.advantages,
            arithmetic: result.arithmetic,
            groups: batch.round.batch(),
            replaced: batch.round.replaced.into_values().collect(),
        })));
        self.adopt(version, Some(result.probe_logprobs));
        if let Some(policy) = &mut self.policy {
            policy.follows_clear_update = follows_clear_update;
        }
    }
}
