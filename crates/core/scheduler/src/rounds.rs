//! Decides when each round (the samples of a step or an evaluation) opens and closes.
//!
//! A step's prompts are fixed before any is sampled, so every prompt is trained on exactly once,
//! however fast workers and learner are. In asynchronous, off-policy training with
//! `max_staleness = n`, up to `n` further steps are sampled while the learner trains: with `v` steps
//! done, steps up to `v + 1 + n`. This is AReaL's bound on started batches (arXiv 2505.24298,
//! equation 3). The round of step `s` allows no version older than `s - 1 - n`, so no token is more
//! than `n` versions stale when it is trained on. Nor does an RL step allow a version from before the
//! end of SFT, so the pipeline fills only then.
//!
//! An evaluation leaves the pipeline full: the steps in flight are sampled along with it, in the same
//! passes. The learner waits, because a worker can't sample with two adapters at once.
//!
//! - `round` holds one round, and `sample` one of its samples.
//! - `arrivals` handles completions, and `episodes` multi-turn rollouts.
//! - `sampling_progress` estimates the time left from a `length_distribution`.

pub(crate) mod arrivals;
pub(crate) mod episodes;
pub(crate) mod length_distribution;
pub(crate) mod round;
pub(crate) mod sample;
pub(crate) mod sampling_progress;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tina_base::{GroupId, Purpose, RoundId, Version};
use tina_metrics::{Metric, Metrics};
use tina_results::Completion;

use crate::{
    Command, EvalDone, Scheduler, SchedulerPlan, StreamId,
    dispatch::forecast::Lengths,
    learner::Batch,
    rounds::{
        length_distribution::LengthHistogram,
        round::{AllowedVersions, Round, RoundShape},
    },
};

#[derive(Debug, Default)]
pub(super) struct History {
    /// The policy version after each completed step, starting with step 0.
    pub(super) versions: Vec<Version>,
    /// The steps whose evaluation is finished.
    pub(super) evals: BTreeSet<u64>,
    /// A step to evaluate outside the schedule, for the caller of a paced run or as a new baseline.
    pub(super) requested_eval: Option<u64>,
}

impl History {
    pub(super) fn steps(&self) -> u64 {
        self.versions.len().saturating_sub(1) as u64
    }

    /// Returns the policy version that the learner starts from when it trains on the batch `id`.
    pub(super) fn base_version(&self, id: RoundId) -> Option<Version> {
        self.versions.get(id.base_step() as usize).copied()
    }

    /// Whether a held-out evaluation of the newest version has to come before the next step.
    pub(super) fn eval_is_due(&self, plan: &SchedulerPlan) -> bool {
        self.eval_is_planned(plan) && !self.evals.contains(&self.steps())
    }

    /// Whether the plan evaluates the newest version, be that done already or not.
    pub(super) fn eval_is_planned(&self, plan: &SchedulerPlan) -> bool {
        self.eval_is_planned_at(self.steps(), plan)
    }

    /// Whether the plan evaluates the version that exists after `done` steps.
    pub(super) fn eval_is_planned_at(&self, done: u64, plan: &SchedulerPlan) -> bool {
        let due = (done == 0 && plan.eval_before)
            || plan.eval_after_sft == Some(done)
            || self.requested_eval == Some(done)
            || (done == plan.steps && plan.eval_after)
            || (plan.eval_every > 0
                && done > 0
                && done < plan.steps
                && done.is_multiple_of(plan.eval_every));
        plan.eval_examples > 0 && due
    }
}

#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The steps and evaluations that are being sampled, or whose finished batch is waiting for the
    /// learner.
    pub(super) open: BTreeMap<RoundId, Round>,
    /// Completions restored from the run's database for steps or evaluations whose sampling hasn't
    /// resumed yet.
    pub(super) restored: Vec<Arc<Completion>>,
    /// Completions that workers sent after a coordinator restart, before the coordinator had
    /// resumed sampling.
    pub(super) early: Vec<(StreamId, Completion)>,
    /// The completion lengths of the most recently finished batch or evaluation.
    pub(super) lengths: Lengths,
    /// The lengths of the last finished round for each token limit. Completions that were truncated
    /// at one limit say little about those with another.
    pub(super) histograms: BTreeMap<u32, LengthHistogram>,
}

impl Rounds {
    pub(super) fn for_group(&mut self, group: GroupId) -> Option<&mut Round> {
        self.open.get_mut(&group.round())
    }

    /// Divides time among the open rounds. A forward pass decodes a token of each sample in flight, so
    /// a round's share of those samples is also its share of the tokens.
    pub(super) fn share_sampling_time(&mut self, passed: Duration) {
        let all: usize = self.open.values().map(Round::at_workers).sum();
        for round in self.open.values_mut() {
            let share = round.at_workers() as f64 / all.max(1) as f64;
            round.own_seconds += share * passed.as_secs_f64();
        }
    }

    pub(super) fn has_pending(&self) -> bool {
        self.open.values().any(Round::has_pending)
    }

    /// Returns the latest training step that is being sampled or whose batch is waiting for the
    /// learner.
    pub(super) fn newest_step(&self) -> Option<u64> {
        let mut newest = self.open.keys().rev();
        let train = newest.find(|id| id.purpose() == Purpose::Train);
        train.map(|id| id.step())
    }
}

impl Scheduler {
    /// The number of steps that are finished, being trained on, or being sampled.
    pub fn steps_begun(&self) -> u64 {
        let training = self.batch.as_ref().map(Batch::step);
        let open = self.rounds.newest_step();
        self.done.steps().max(training.max(open).unwrap_or(0))
    }

    /// Returns the next training step or evaluation to sample, or `None` if all of them have been
    /// started.
    pub(super) fn next_round(&self) -> Option<RoundId> {
        let eval = RoundId::eval(self.done.steps());
        let eval_is_due = self.done.eval_is_due(&self.plan) && self.batch.is_none();
        if eval_is_due && !self.rounds.open.contains_key(&eval) {
            return Some(eval);
        }
        let next = self.steps_begun() + 1;
        (next <= self.plan.steps && !self.has_fixed_policies()).then(|| RoundId::train(next))
    }

    /// Whether nothing is being sampled and the next step is SFT on existing targets. Workers don't
    /// need to load the policy in that case.
    pub(super) fn next_step_is_offline_sft(&self) -> bool {
        if !self.rounds.open.is_empty() {
            return false;
        }
        self.next_round().is_some_and(|id| {
            id.purpose() == Purpose::Train && self.plan.stages.is_offline(id.step())
        })
    }

    /// Whether sampling may start for a training step or evaluation. The current policy must be
    /// within the staleness limit. For on-policy training and evaluations, a worker must also
    /// have loaded that policy.
    fn may_open(&self, id: RoundId) -> bool {
        if !self.may_begin(id) {
            return false;
        }
        if id.purpose() == Purpose::Train && !self.may_sample(id.step()) {
            return false;
        }
        if id.purpose() == Purpose::Eval {
            // An evaluated adapter is saved, because it may be the best one.
            return self.is_synced() && !self.awaits_upload();
        }
        if self.done.steps() < self.plan.oldest_version(id.step()) {
            return false;
        }

        let eval_is_due = self.done.eval_is_due(&self.plan);
        if self.plan.stages.is_offline(id.step()) {
            // SFT steps on existing targets need no worker.
            return !eval_is_due;
        }
        self.plan.max_staleness > 0 || (self.is_synced() && !eval_is_due)
    }

    pub(super) fn open_rounds(&mut self) {
        while let Some(id) = self.next_round().filter(|&id| self.may_open(id)) {
            let Some(round) = self.begin_round(id) else {
                break;
            };
            self.rounds.open.insert(id, round);
            if !self.begun {
                self.begun = true;
                self.step_since = self.now;
            }
        }
        if !self.rounds.open.is_empty() {
            for (stream, completion) in std::mem::take(&mut self.rounds.early) {
                self.completion(stream, completion);
            }
        }
    }

    /// Creates the sampling state for a training step or evaluation, and restores any of its
    /// completions that are already stored.
    pub(super) fn begin_round(&mut self, id: RoundId) -> Option<Round> {
        let round = self.restored_round(id)?;
        self.rounds
            .restored
            .retain(|scored| scored.id().group.round() != id);
        Some(round)
    }

    /// Returns a round as it would begin now.
    pub(super) fn restored_round(&self, id: RoundId) -> Option<Round> {
        let admits = match (id.purpose(), self.plan.max_staleness) {
            (Purpose::Eval, _) => AllowedVersions::Exactly(self.policy()?),
            (Purpose::Train, 0) => AllowedVersions::Exactly(self.done.base_version(id)?),
            (Purpose::Train, _) => AllowedVersions::Since(self.plan.oldest_version(id.step())),
        };
        let shape = RoundShape::new(&self.plan, id);
        let mut round = Round::new(id, admits, shape.clone(), self.now);
        for scored in &self.rounds.restored {
            round.restore(scored, &self.done.versions, self.now);
        }
        if self.plan.scores_whole_rounds && !round.is_complete() {
            // The coordinator stopped while it was storing this batch. Sample all of it again, so
            // that the reward functions see a whole batch.
            return Some(Round::new(id, admits, shape, self.now));
        }
        Some(round)
    }

    /// Finishes the steps and evaluations whose sampling is complete, and returns whether there
    /// were any. An evaluation is recorded. A training batch is sent to the learner once the
    /// learner is free and no evaluation is due first.
    pub(super) fn close_rounds(&mut self) -> bool {
        let Some(id) = self.closable_round() else {
            return false;
        };
        let Some(round) = self.rounds.open.remove(&id) else {
            return false;
        };
        if !round.lengths.is_empty() {
            self.rounds.lengths = self.measure_lengths(&round);
            let limit = self.plan.max_tokens_of(id.purpose());
            self.rounds
                .histograms
                .insert(limit, round.histogram.clone());
        }
        if let (Purpose::Eval, AllowedVersions::Exactly(version)) =
            (round.id.purpose(), round.allowed_versions)
        {
            self.close_evaluation(&round, version);
            return true;
        }
        let times = self.sampling_times(&round);
        self.batch = Some(Batch::new(round, times, self.now));
        true
    }

    /// Measures a step up to the moment at which its batch is complete.
    fn sampling_times(&self, round: &Round) -> Metrics {
        // With asynchronous training, weight sync overlaps sampling and takes no time of its own.
        let sync = match self.plan.max_staleness {
            0 => self.timeline.phases.sync,
            _ => 0.0,
        };
        let mut metrics = Metrics::from([(Metric::SecondsSync, sync)]);
        if round.total() == 0 {
            return metrics;
        }

        let sampling = round.last_arrival - round.opened;
        let scoring = round.completed.unwrap_or(self.now) - round.last_arrival;
        metrics.set(Metric::SecondsSample, sampling.as_secs_f64());
        metrics.set(Metric::SecondsScore, scoring.as_secs_f64());
        metrics.set(Metric::TokensPerSecond, round.tokens_per_second());
        // No worker has spent time on a step that was sampled before a restart.
        if round.own_seconds > 0.0 {
            metrics.set(Metric::SecondsSampleOwn, round.own_seconds);
        }
        metrics
    }

    /// Finds a fully sampled evaluation, or the fully sampled batch that the learner can train on
    /// next.
    fn closable_round(&self) -> Option<RoundId> {
        let next_step = RoundId::train(self.done.steps() + 1);
        let may_train = self.batch.is_none()
            && next_step.step() <= self.plan.steps
            && !self.done.eval_is_due(&self.plan)
            && self.may_train(next_step.step());
        for round in self.rounds.open.values() {
            let is_next =
                round.id.purpose() == Purpose::Eval || (round.id == next_step && may_train);
            if is_next && round.is_complete() {
                return Some(round.id);
            }
        }
        None
    }

    pub(super) fn close_evaluation(&mut self, round: &Round, version: Version) {
        self.done.evals.insert(round.id.step());
        self.awaits_eval_results = self.plan.waits_for_eval_results;
        self.step_since = self.now;
        self.out.push(Command::RecordEval(Box::new(EvalDone {
            version,
            seconds: self.now - round.opened,
            groups: round.batch(),
            tokens: round.tokens,
        })));
    }
}
