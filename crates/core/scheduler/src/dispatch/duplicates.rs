//! Duplicates outstanding samples on other workers. The first result is used, because the same seed
//! and policy version give the same tokens.
//!
//! An idle worker duplicates the samples of the worker that is expected to finish last, and drops
//! them again as soon as it gets samples of its own. The samples of an unresponsive worker are
//! duplicated on any worker with free slots.

use tina_base::SampleId;
use tina_proto::v1::SpanKind;

use crate::{Command, Scheduler, StreamId, workers::Worker};

/// A sample that has a duplicate gets another one only on a worker that is this many times as fast.
const FASTER: f64 = 1.25;

/// A worker that has failed this often on a sample doesn't duplicate it.
const MAX_FAILURES: u32 = 2;

impl Scheduler {
    pub(crate) fn duplicate_outstanding(&mut self) {
        let Some(round) = self.rounds.open.values().next() else {
            return;
        };
        let workload = self.workload(round);
        let mut owners = Vec::new();
        let mut helpers = Vec::new();
        for worker in self.workers.open.values() {
            let finish = self.outlook(worker).finish(1, &workload);
            if self.is_unresponsive(worker) {
                owners.push((f64::INFINITY, worker.stream));
                continue;
            }
            if worker.own_samples() > 0 || self.has_inherited_sample(worker) {
                owners.push((finish, worker.stream));
            }
            let mut rounds = self.rounds.open.values();
            if rounds.any(|round| self.can_take(worker, round)) {
                helpers.push((finish, worker.stream));
            }
        }
        owners.sort_by(|a, b| b.0.total_cmp(&a.0));
        helpers.sort_by(|a, b| a.0.total_cmp(&b.0));
        let owners: Vec<StreamId> = owners.into_iter().map(|(_, stream)| stream).collect();
        let helpers: Vec<StreamId> = helpers.into_iter().map(|(_, stream)| stream).collect();
        let is_unresponsive = |stream: &StreamId| {
            let worker = self.workers.open.get(stream);
            worker.is_some_and(|worker| self.is_unresponsive(worker))
        };
        let (unresponsive, busy) = owners.split_at(owners.partition_point(is_unresponsive));
        for &owner in unresponsive {
            self.take_over(owner, &helpers);
        }
        self.occupy_idle_workers(busy, &helpers);
    }

    /// Whether a worker has the duplicate of a sample whose original worker has failed or left. The
    /// step then waits for this worker, so others must be able to help it in turn.
    fn has_inherited_sample(&self, worker: &Worker) -> bool {
        worker.in_flight.iter().any(|&id| {
            let round = self.rounds.open.get(&id.group.round());
            round.is_some_and(|round| round.workers_of_sample(id).first() == Some(&worker.stream))
        })
    }

    /// Spreads the samples of an unresponsive worker over the helpers, starting with the one that
    /// is expected to finish first.
    fn take_over(&mut self, owner: StreamId, helpers: &[StreamId]) {
        for &helper in helpers {
            let samples = self.samples_to_duplicate(owner, helper);
            if !samples.is_empty() {
                self.cancel_duplicates(helper);
                self.duplicate(helper, &samples, SpanKind::Sample);
            }
        }
    }

    /// Gives each idle helper, the fastest first, the samples of the first owner that it can help.
    fn occupy_idle_workers(&mut self, owners: &[StreamId], helpers: &[StreamId]) {
        for &helper in helpers {
            let worker = self.workers.open.get(&helper);
            if !worker.is_some_and(|worker| worker.in_flight.is_empty()) {
                continue;
            }
            let mut candidates = owners
                .iter()
                .map(|&owner| self.samples_to_duplicate(owner, helper));
            // What a worker can't help with, a slower one can't either.
            let Some(samples) = candidates.find(|samples| !samples.is_empty()) else {
                return;
            };
            self.duplicate(helper, &samples, SpanKind::Duplicate);
        }
    }

    fn samples_to_duplicate(&self, owner: StreamId, helper: StreamId) -> Vec<SampleId> {
        let workers = &self.workers.open;
        let (Some(owner), Some(helper)) = (workers.get(&owner), workers.get(&helper)) else {
            return Vec::new();
        };
        let samples = owner.in_flight.iter().copied();
        let wanted = samples.filter(|&id| self.should_duplicate(id, helper));
        wanted.take(helper.free_slots()).collect()
    }

    fn should_duplicate(&self, id: SampleId, helper: &Worker) -> bool {
        let Some(round) = self.rounds.open.get(&id.group.round()) else {
            return false;
        };
        let holders = round.workers_of_sample(id);
        let Some((_, duplicators)) = holders.split_first() else {
            return false;
        };
        if holders.contains(&helper.stream)
            || !self.can_take(helper, round)
            || round.failures(id, &helper.id) >= MAX_FAILURES
        {
            return false;
        }
        let mut duplicators = duplicators
            .iter()
            .filter_map(|at| self.workers.open.get(at));
        duplicators.all(|other| {
            self.is_unresponsive(other)
                || self.token_seconds(other) > FASTER * self.token_seconds(helper)
        })
    }

    fn duplicate(&mut self, helper: StreamId, samples: &[SampleId], kind: SpanKind) {
        for group in samples.chunk_by(|one, next| one.group == next.group) {
            for &id in group {
                self.start_sample(helper, id, kind);
            }
            let indices = group.iter().map(|id| id.index).collect();
            self.request_samples(helper, group[0].group, indices);
        }
    }

    /// Takes away the duplicates that a worker started while it was idle, because it now has better
    /// things to do. It keeps those that no responsive worker has.
    pub(crate) fn cancel_duplicates(&mut self, stream: StreamId) {
        let worker = self.workers.open.get(&stream);
        let Some(worker) = worker.filter(|worker| worker.is_duplicating()) else {
            return;
        };
        let is_responsive = |other: &StreamId| {
            let other = self.workers.open.get(other);
            other.is_some_and(|other| other.stream != stream && !self.is_unresponsive(other))
        };
        let is_covered = |id: &SampleId| {
            let round = self.rounds.open.get(&id.group.round());
            round.is_some_and(|round| round.workers_of_sample(*id).iter().any(is_responsive))
        };
        let covered: Vec<SampleId> = worker
            .in_flight
            .iter()
            .copied()
            .filter(is_covered)
            .collect();
        for id in covered {
            if let Some(round) = self.rounds.for_group(id.group) {
                round.take_from(id, stream);
            }
            self.workers.end_sample(stream, id, self.now);
            self.out.push(Command::cancel(stream, id));
        }
    }
}
