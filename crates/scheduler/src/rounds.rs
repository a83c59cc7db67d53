//! The open rounds: when each begins, and when it is over.
//!
//! A step's batch is the round of its prompts, known before any is sampled, so every prompt is
//! trained on exactly once, however fast workers and learner are. With `max_staleness = n` the
//! rounds of up to n further steps are sampled while the learner trains: with v steps done those of
//! steps up to v + 1 + n, which is AReaL's bound on what may be started, (n + v + 1) batches
//! (arXiv 2505.24298, equation 3). As the round of step s opens with version s - 1 - n at the
//! earliest and admits no older one, no token is older than n versions when it is trained on.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tina_proto::v1;
use tina_run_state::{Comparison, Completion, GroupId, Purpose, RoundId, Version};

use crate::{
    Command, EvalDone, Plan, Scheduler, StreamId,
    learner::Batch,
    round::{Admits, Round, Shape},
};

#[derive(Debug, Default)]
pub(super) struct Done {
    /// The versions of the steps done, starting with step 0.
    pub(super) versions: Vec<Version>,
    /// The steps after which the evaluation is done.
    pub(super) evals: BTreeSet<u64>,
}

impl Done {
    pub(super) fn steps(&self) -> u64 {
        self.versions.len().saturating_sub(1) as u64
    }

    /// The version that the learner holds while it trains on the batch of this round.
    pub(super) fn base_version(&self, id: RoundId) -> Option<Version> {
        self.versions.get(id.base_step() as usize).copied()
    }

    /// Whether a held-out evaluation of the newest version has to come before the next step.
    pub(super) fn eval_is_due(&self, plan: &Plan) -> bool {
        let done = self.steps();
        let due = (done == 0 && plan.eval_before)
            || (done == plan.steps && plan.eval_after)
            || (plan.eval_every > 0
                && done > 0
                && done < plan.steps
                && done.is_multiple_of(plan.eval_every));
        plan.eval_problems > 0 && due && !self.evals.contains(&done)
    }
}

#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// Rounds that are being sampled, or are complete and wait for their turn.
    pub(super) open: BTreeMap<RoundId, Round>,
    /// Completions of the journal whose round isn't open yet.
    pub(super) restored: Vec<Arc<Completion>>,
    /// Completions that came before the first round was opened, after a restart of the coordinator.
    pub(super) early: Vec<(StreamId, Completion)>,
    /// The longest time that a sample took in the round that was closed last.
    pub(super) slowest: Duration,
}

impl Rounds {
    pub(super) fn of(&mut self, group: GroupId) -> Option<&mut Round> {
        self.open.get_mut(&group.round())
    }

    pub(super) fn has_pending(&self) -> bool {
        self.open.values().any(Round::has_pending)
    }

    /// The newest step that is sampled for.
    fn newest_step(&self) -> Option<u64> {
        let mut newest = self.open.keys().rev();
        let train = newest.find(|id| id.purpose() == Purpose::Train);
        train.map(|id| id.step())
    }
}

impl Scheduler {
    /// How many steps are done, are trained on, or are sampled for.
    fn steps_begun(&self) -> u64 {
        let training = self.batch.as_ref().map(Batch::step);
        let open = self.rounds.newest_step();
        self.done.steps().max(training.max(open).unwrap_or(0))
    }

    /// The next round to open, or `None` if all are done or open.
    pub(super) fn next_round(&self) -> Option<RoundId> {
        let eval = RoundId::eval(self.done.steps());
        let eval_is_due = self.done.eval_is_due(&self.plan) && self.batch.is_none();
        if eval_is_due && !self.rounds.open.contains_key(&eval) {
            return Some(eval);
        }
        let next = self.steps_begun() + 1;
        (next <= self.plan.steps && !self.has_fixed_policies()).then(|| RoundId::train(next))
    }

    /// Whether nothing is being sampled and the next step needs no samples either, so that no
    /// worker has to load the policy.
    pub(super) fn next_learns_from_answers(&self) -> bool {
        let next = self.next_round().filter(|_| self.rounds.open.is_empty());
        next.is_some_and(|id| id.purpose() == Purpose::Train && id.step() <= self.plan.warmup_steps)
    }

    /// Whether a round may be opened. A step may be sampled if the present policy version is recent
    /// enough. In lock step, and for an evaluation, the workers must have loaded that version.
    fn may_open(&self, id: RoundId) -> bool {
        if self.paused || self.stop_after.is_some() {
            return false;
        }
        let staleness = id.base_step().saturating_sub(self.done.steps());
        let in_turn = match (id.purpose(), self.plan.max_staleness) {
            (Purpose::Eval, _) => self.is_synced(),
            (Purpose::Train, 0) => {
                // Steps that learn from examples need no worker.
                let is_warmup = id.step() <= self.plan.warmup_steps;
                (is_warmup || self.is_synced()) && !self.done.eval_is_due(&self.plan)
            }
            (Purpose::Train, _) => true,
        };
        in_turn && staleness <= self.plan.max_staleness
    }

    pub(super) fn open_rounds(&mut self) {
        while let Some(id) = self.next_round().filter(|&id| self.may_open(id)) {
            let Some(round) = self.begin_round(id) else {
                break;
            };
            self.rounds.open.insert(id, round);
            if !std::mem::replace(&mut self.begun, true) {
                self.step_since = self.now;
            }
        }
        if !self.rounds.open.is_empty() {
            for (stream, completion) in std::mem::take(&mut self.rounds.early) {
                self.completion(stream, completion);
            }
        }
    }

    /// A new round, with the completions that the journal has of it.
    pub(super) fn begin_round(&mut self, id: RoundId) -> Option<Round> {
        let (plan, version) = (&self.plan, self.policy.as_ref()?.version);
        let (admits, shape) = match id.purpose() {
            Purpose::Eval => {
                let shape = Shape {
                    groups: plan.eval_problems,
                    per_group: plan.eval_samples,
                    max_resamples: 0,
                    comparison: Comparison::Sum,
                };
                (Admits::Exactly(version), shape)
            }
            Purpose::Train => {
                let shape = Shape {
                    groups: plan.groups_of(id.step()),
                    per_group: plan.samples_per_group,
                    max_resamples: plan.max_resamples,
                    comparison: plan.comparison.clone(),
                };
                let admits = match plan.max_staleness {
                    0 => Admits::Exactly(self.done.base_version(id)?),
                    n => Admits::Since(id.base_step().saturating_sub(n)),
                };
                (admits, shape)
            }
        };
        let mut round = Round::new(id, admits, shape, self.now);
        let (versions, now) = (&self.done.versions, self.now);
        let restored = &mut self.rounds.restored;
        restored.retain(|scored| !round.restore(scored, versions, now));
        Some(round)
    }

    /// Closes rounds that are complete. An evaluation is recorded. The batch of the next step goes
    /// to the learner when that has no other, and no evaluation has to come first. Returns whether
    /// a round was closed.
    pub(super) fn close_rounds(&mut self) -> bool {
        let next = RoundId::train(self.done.steps() + 1);
        let may_learn = self.batch.is_none() && !self.done.eval_is_due(&self.plan);
        let is_over = |round: &&Round| {
            let in_turn = round.id.purpose() == Purpose::Eval || round.id == next && may_learn;
            round.is_complete() && in_turn
        };
        let over = self.rounds.open.values().find(is_over);
        let over = over.map(|round| round.id);
        let Some(round) = over.and_then(|id| self.rounds.open.remove(&id)) else {
            return false;
        };
        if !round.slowest.is_zero() {
            self.rounds.slowest = round.slowest;
        }
        if let (Purpose::Eval, Admits::Exactly(version)) = (round.id.purpose(), round.admits) {
            self.close_evaluation(&round, version);
            return true;
        }
        let policy = self.policy.as_ref();
        let sync = policy.and_then(|policy| Some(policy.synced_at? - policy.since));
        let scored = round.completed.unwrap_or(self.now);
        let record = v1::StepRecord {
            // Ahead of the learner, workers sample on while they take an adapter.
            seconds_sync: match self.plan.max_staleness {
                0 => sync.unwrap_or_default().as_secs_f64(),
                _ => 0.0,
            },
            seconds_sample: (round.last_arrival - round.opened).as_secs_f64(),
            seconds_score: (scored - round.last_arrival).as_secs_f64(),
            ..v1::StepRecord::default()
        };
        self.batch = Some(Batch::new(round, record, self.now));
        true
    }

    pub(super) fn close_evaluation(&mut self, round: &Round, version: Version) {
        self.done.evals.insert(round.id.step());
        self.verdict_is_due = self.plan.may_end_after_eval;
        self.step_since = self.now;
        self.out.push(Command::RecordEval(Box::new(EvalDone {
            version,
            seconds: self.now - round.opened,
            groups: round.batch(),
            tokens: round.tokens,
        })));
    }

    /// From now on no new step begins, and the run ends after the current one.
    pub(super) fn stop(&mut self) {
        let is_under_way = self.rounds.newest_step().is_some() || self.batch.is_some();
        let last = self.done.steps() + u64::from(is_under_way);
        self.stop_after.get_or_insert(last);
    }

    /// Makes the last step that has begun the last one of the run. What belongs to the end of a
    /// run, such as an evaluation, still follows. Returns false if there would have been no further
    /// steps.
    pub fn end_here(&mut self) -> bool {
        let planned = self.plan.steps;
        self.plan.steps = self.steps_begun().min(planned);
        self.plan.steps < planned
    }

    /// Whether a stop was asked for, and the step that was current then is done.
    pub(super) fn has_stopped(&self) -> bool {
        let last = self.stop_after;
        last.is_some_and(|last| self.done.steps() >= last) && self.batch.is_none()
    }
}
