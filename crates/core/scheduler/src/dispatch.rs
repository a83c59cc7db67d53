//! Assigns samples to workers by their measured speed.
//!
//! The forecast gives the earliest time at which the workers together can finish a round's pending
//! samples. A worker's share is the number of samples that it can finish by then, and it gets as
//! many of them as it has free slots. The others stay pending, and the shares are computed again
//! as completions arrive. `duplicates` covers the cases in which the forecast is wrong.
//!
//! - `forecast` predicts when a worker will finish, from what `speed` has measured.
//! - `duplicates` gives outstanding samples to idle workers.

pub(crate) mod duplicates;
pub(crate) mod forecast;
pub(crate) mod speed;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    mem::take,
};

use tina_base::{GroupId, RoundId, SampleId, Version};
use tina_proto::v1::SpanKind;

use crate::{
    Assignment, Command, Scheduler, StreamId,
    dispatch::forecast::{Outlook, Workload, earliest_finish},
    episode_of,
    rounds::round::{AllowedVersions, Round},
    workers::Worker,
};

/// A forecast examines every worker. A cluster with n times this many workers makes one only after
/// every n-th event, so that the cost of an event doesn't grow with the cluster.
const WORKERS_PER_EVENT: usize = 8;

/// A model call returns to the worker that has its conversation cached, unless that worker is
/// expected to take this many times as long as the best one.
const CACHE_AFFINITY: f64 = 2.0;

/// How many more samples each worker may take right now. Workers without a share aren't listed.
#[derive(Default)]
struct Shares {
    by_worker: BTreeMap<StreamId, usize>,
    /// The largest share comes first. Ties go to the worker that connected first.
    by_size: BTreeSet<(Reverse<usize>, StreamId)>,
}

impl Shares {
    fn insert(&mut self, stream: StreamId, share: usize) {
        if share > 0 {
            self.by_worker.insert(stream, share);
            self.by_size.insert((Reverse(share), stream));
        }
    }

    fn take_one(&mut self, stream: StreamId) {
        if let Some(share) = self.by_worker.remove(&stream) {
            self.by_size.remove(&(Reverse(share), stream));
            self.insert(stream, share - 1);
        }
    }

    fn largest(&self) -> Option<StreamId> {
        self.by_size.first().map(|(_, stream)| *stream)
    }
}

impl Scheduler {
    /// Assigns pending samples, starting with the earliest step or evaluation, and then lets idle
    /// workers duplicate outstanding ones.
    pub(super) fn dispatch(&mut self) {
        self.begin_episodes();
        let check_all = take(&mut self.workers.needs_dispatch);
        let changed = take(&mut self.workers.changed);
        self.events_since_forecast += 1;
        let is_forecast_due =
            check_all || self.events_since_forecast * WORKERS_PER_EVENT >= self.workers.open.len();
        if is_forecast_due {
            self.events_since_forecast = 0;
            self.find_fastest();
        }
        let pending = self.rounds.open.values().filter(|one| one.has_pending());
        let ids: Vec<_> = pending.map(|round| round.id).collect();
        let mut backlog = 0;
        for id in ids {
            let Some(round) = self.rounds.open.get(&id) else {
                continue;
            };
            let shares = if is_forecast_due || round.expected_finish.is_none() {
                let seconds = self.expected_finish(round, backlog);
                let shares = self.shares(round, seconds, self.workers.open.values());
                if let Some(round) = self.rounds.open.get_mut(&id) {
                    round.expected_finish = seconds;
                }
                shares
            } else {
                let workers = changed.iter().filter_map(|at| self.workers.open.get(at));
                self.shares(round, round.expected_finish, workers)
            };
            backlog += self.assign_pending(id, shares);
        }
        if is_forecast_due && (take(&mut self.workers.has_new_idle) || check_all) {
            self.duplicate_outstanding();
        }
    }

    /// Returns the policy version that a worker would use for a step or evaluation, or `None` if
    /// the worker may not sample for it. A worker that is finishing its requests before loading a
    /// new adapter gets no more samples.
    pub(super) fn eligible_version(&self, worker: &Worker, round: &Round) -> Option<Version> {
        let version = worker.loaded?;
        if self.version_to_replay_from().is_some() && self.takes_turns_with_learner(worker) {
            return None;
        }

        let is_ready = worker.takes_work() && !worker.health.in_backoff(self.now);
        let is_draining = self.plan.drain && worker.loaded != self.policy();
        let fits =
            is_ready && !is_draining && round.allowed_versions.allows(version, &self.done.versions);
        fits.then_some(version)
    }

    /// Returns the seconds in which the workers can finish a round's pending samples, after the
    /// `backlog` of earlier rounds.
    fn expected_finish(&self, round: &Round, backlog: usize) -> Option<f64> {
        let workers = self.workers.open.values();
        let outlooks: Vec<Outlook> = workers
            .filter_map(|worker| self.outlook_for(worker, round))
            .collect();
        let samples = backlog + round.pending_count();
        earliest_finish(&outlooks, samples, &self.workload(round))
    }

    fn shares<'a>(
        &self,
        round: &Round,
        seconds: Option<f64>,
        workers: impl Iterator<Item = &'a Worker>,
    ) -> Shares {
        let mut shares = Shares::default();
        let Some(seconds) = seconds else {
            return shares;
        };
        let workload = self.workload(round);
        for worker in workers.filter(|worker| self.can_take(worker, round)) {
            let share = self.outlook(worker).share(seconds, &workload);
            shares.insert(worker.stream, share.min(worker.free_slots()));
        }
        shares
    }

    /// Whether a worker can start a sample of this round right now.
    pub(super) fn can_take(&self, worker: &Worker, round: &Round) -> bool {
        worker.free_slots() > 0
            && !self.is_unresponsive(worker)
            && self.eligible_version(worker, round).is_some()
    }

    /// Assigns a round's pending samples in order, until the shares are used up. Returns how many
    /// samples remain pending.
    fn assign_pending(&mut self, id: RoundId, mut shares: Shares) -> usize {
        let mut last_group = None;
        while shares.largest().is_some()
            && let Some(round) = self.rounds.open.get(&id)
            && let Some((group, indices)) = round.next_pending(last_group)
        {
            last_group = Some(group);
            self.assign_group(group, &indices, &mut shares);
        }
        let Some(round) = self.rounds.open.get_mut(&id) else {
            return 0;
        };
        if !round.has_pending() {
            round.expected_finish = None;
        }
        round.pending_count()
    }

    fn assign_group(&mut self, group: GroupId, indices: &[u32], shares: &mut Shares) {
        let mut assigned = BTreeMap::<StreamId, Vec<u32>>::new();
        for &index in indices {
            let id = SampleId { group, index };
            let Some(stream) = self.choose_worker(id, shares) else {
                break;
            };
            self.cancel_duplicates(stream);
            self.start_sample(stream, id, SpanKind::Sample);
            shares.take_one(stream);
            assigned.entry(stream).or_default().push(index);
        }
        for (stream, indices) in assigned {
            self.request_samples(stream, group, indices);
        }
    }

    fn choose_worker(&self, id: SampleId, shares: &Shares) -> Option<StreamId> {
        let round = self.rounds.open.get(&id.group.round())?;
        let workload = self.workload(round);
        if !round.sample(id)?.failures.is_empty() {
            return self.choose_for_retry(id, round, &workload);
        }
        if let Some(stream) = self.previous_worker(id, round, &workload) {
            return Some(stream);
        }
        let mut held = BTreeMap::<StreamId, usize>::new();
        for stream in round.workers_of_group(id.group) {
            *held.entry(stream).or_default() += 1;
        }
        // A worker that has begun a piece of the group has already paid for the prompt.
        let has_begun = held.into_iter().filter(|(_, n)| n % workload.piece != 0);
        let mut candidates = has_begun.map(|(stream, _)| stream).chain(shares.largest());
        // A retry or a model call may have taken a slot beyond a worker's share.
        candidates.find(|stream| {
            let worker = self.workers.open.get(stream);
            shares.by_worker.contains_key(stream) && worker.is_some_and(|one| one.free_slots() > 0)
        })
    }

    /// Chooses the available worker that has failed on the sample least often, and of those the one
    /// that would finish first.
    fn choose_for_retry(
        &self,
        id: SampleId,
        round: &Round,
        workload: &Workload,
    ) -> Option<StreamId> {
        let finish = |worker: &Worker| self.outlook(worker).finish(1, workload);
        let workers = self.workers.open.values();
        let best = workers
            .filter(|worker| self.can_take(worker, round))
            .min_by(|a, b| {
                let by_failures = round.failures(id, &a.id).cmp(&round.failures(id, &b.id));
                by_failures.then(finish(a).total_cmp(&finish(b)))
            });
        best.map(|worker| worker.stream)
    }

    /// Given a model call of a multi-turn episode, returns the worker that served the episode's
    /// previous call, if it should serve this one too.
    fn previous_worker(
        &self,
        call: SampleId,
        round: &Round,
        workload: &Workload,
    ) -> Option<StreamId> {
        let stream = round.sample(episode_of(call))?.last_worker?;
        let worker = self.workers.open.get(&stream)?;
        let is_in_time =
            self.outlook(worker).finish(1, workload) <= CACHE_AFFINITY * round.expected_finish?;
        (is_in_time && self.can_take(worker, round)).then_some(stream)
    }

    /// Records that a worker has a sample. [`Scheduler::request_samples`] must follow.
    pub(super) fn start_sample(&mut self, stream: StreamId, id: SampleId, kind: SpanKind) {
        if let Some(worker) = self.workers.open.get_mut(&stream)
            && let Some(round) = self.rounds.for_group(id.group)
        {
            round.send(id, stream);
            worker.start_sample(id, kind, self.now);
        }
    }

    pub(super) fn request_samples(&mut self, stream: StreamId, group: GroupId, indices: Vec<u32>) {
        if let Some(worker) = self.workers.open.get(&stream)
            && let Some(version) = worker.loaded
            && let Some(round) = self.rounds.open.get(&group.round())
        {
            let assignment = Assignment {
                group,
                indices,
                version,
                exact: matches!(round.allowed_versions, AllowedVersions::Exactly(_)),
            };
            self.out.push(Command::Sample(stream, assignment));
        }
    }
}
