//! Load balancing: assigns samples to workers, and hedges stragglers by giving their samples to a
//! second worker.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use tina_run_state::{GroupId, SampleId, Version};

use crate::{
    Assignment, Command, Scheduler, StreamId, episode_of,
    round::{AllowedVersions, Round},
    workers::Worker,
};

/// A sample is a straggler if its running time exceeds this factor times that of the slowest
/// completed sample in the same step or evaluation.
const STRAGGLER_FACTOR: u32 = 4;

/// The workers that can take more samples, sorted by free capacity with the largest first. Ties go
/// to the worker that connected first.
type FreeWorkers = BTreeSet<(Reverse<u32>, StreamId)>;

/// The samples of one group that have not been assigned to a worker yet.
struct PendingSamples {
    group: GroupId,
    indices: Vec<u32>,
}

/// A worker, the samples of a group that it gets, and the policy version that it samples them with.
struct Choice {
    stream: StreamId,
    version: Version,
    indices: Vec<u32>,
}

impl Scheduler {
    /// Assigns pending samples to workers with free capacity, starting with the earliest step or
    /// evaluation. The cost per sample depends on the number of workers with free capacity, not on
    /// the cluster size.
    pub(super) fn dispatch(&mut self) {
        self.begin_episodes();
        let check_all = std::mem::take(&mut self.workers.needs_dispatch);
        if check_all {
            self.workers.free = self.workers.open.keys().copied().collect();
        } else if !self.rounds.has_pending() {
            return;
        }
        let mut rounds = std::mem::take(&mut self.rounds.open);
        for round in rounds.values_mut() {
            self.assign_pending(round);
        }
        self.rounds.open = rounds;
        let workers = &self.workers.open;
        let has_free = |stream: &StreamId| workers.get(stream).is_some_and(|w| w.free_slots() > 0);
        self.workers.free.retain(has_free);
        if check_all && !self.workers.free.is_empty() && !self.rounds.has_pending() {
            self.hedge();
        }
    }

    /// Returns the policy version that a worker would use for a step or evaluation, or `None` if
    /// the worker may not sample for it. A worker that is finishing its requests before loading a
    /// new adapter gets no more samples.
    fn eligible_version(&self, worker: &Worker, round: &Round) -> Option<Version> {
        let version = worker.loaded?;
        let is_ready = worker.is_usable() && !worker.health.in_backoff(self.now);
        let is_draining = self.plan.drain && worker.loaded != self.policy();
        let fits =
            is_ready && !is_draining && round.allowed_versions.allows(version, &self.done.versions);
        fits.then_some(version)
    }

    /// Assigns pending groups to workers, in order. A group goes to a worker that has already
    /// prefilled its prompt, or else to the worker with the most free capacity. Samples that don't
    /// fit there go to the next worker.
    fn assign_pending(&mut self, round: &mut Round) {
        if !round.has_pending() {
            return;
        }
        let workers = self.workers.with_free_slots();
        let mut free: FreeWorkers = workers
            .filter(|worker| self.eligible_version(worker, round).is_some())
            .map(|worker| (Reverse(worker.free_slots()), worker.stream))
            .collect();
        let mut skipped = None;
        while !free.is_empty()
            && let Some((group, indices)) = round.next_pending(skipped)
        {
            let pending = PendingSamples { group, indices };
            let Some(choice) = self.choose(round, &pending, &free) else {
                skipped = Some(group);
                continue;
            };
            let stream = choice.stream;
            let Some(worker) = self.workers.open.get_mut(&stream) else {
                return;
            };
            free.remove(&(Reverse(worker.free_slots()), stream));
            self.out
                .push(assign(worker, round, group, choice, self.now));
            if worker.free_slots() > 0 {
                free.insert((Reverse(worker.free_slots()), stream));
            }
        }
    }

    /// Chooses a worker for pending samples of a group, and the samples that it gets. Workers that
    /// already have the prompt in their KV cache are preferred.
    fn choose(
        &self,
        round: &Round,
        pending: &PendingSamples,
        free: &FreeWorkers,
    ) -> Option<Choice> {
        if let Some(choice) = self.choose_previous_worker(round, pending, free) {
            return Some(choice);
        }
        let with_cached_prompt: FreeWorkers = round
            .workers_of_group(pending.group)
            .filter_map(|stream| self.free_entry(stream, free))
            .collect();
        let mut candidates = with_cached_prompt.iter().chain(free);
        candidates.find_map(|&(_, stream)| self.offer(stream, round, pending, free))
    }

    /// Routes a model call of a multi-turn episode to the worker that served the episode's previous
    /// call, if that worker has free capacity. That worker's prefix cache holds the conversation.
    fn choose_previous_worker(
        &self,
        round: &Round,
        pending: &PendingSamples,
        free: &FreeWorkers,
    ) -> Option<Choice> {
        let group = pending.group;
        let stream = previous_worker(round, group, *pending.indices.first()?)?;
        self.free_entry(stream, free)?;
        let mut indices = pending.indices.clone();
        indices.retain(|&index| previous_worker(round, group, index) == Some(stream));
        self.offer(stream, round, &PendingSamples { group, indices }, free)
    }

    /// Returns a worker's entry in the set `free`, or `None` if the worker can't take more samples.
    fn free_entry(&self, stream: StreamId, free: &FreeWorkers) -> Option<(Reverse<u32>, StreamId)> {
        let worker = self.workers.open.get(&stream)?;
        free.get(&(Reverse(worker.free_slots()), stream)).copied()
    }

    /// Selects the pending samples that this worker can take. Returns `None` if it can take none.
    fn offer(
        &self,
        stream: StreamId,
        round: &Round,
        pending: &PendingSamples,
        free: &FreeWorkers,
    ) -> Option<Choice> {
        let worker = self.workers.open.get(&stream)?;
        let version = self.eligible_version(worker, round)?;
        let group = pending.group;
        let indices: Vec<u32> = pending
            .indices
            .iter()
            .copied()
            .filter(|&index| self.may_try(worker, round, SampleId { group, index }, free))
            .take(worker.free_slots() as usize)
            .collect();
        if indices.is_empty() {
            return None;
        }
        Some(Choice {
            stream,
            version,
            indices,
        })
    }

    /// Whether a worker may be assigned a sample. A worker that has failed on the sample may retry
    /// only if every available worker has failed on it at least as often.
    fn may_try(&self, worker: &Worker, round: &Round, id: SampleId, free: &FreeWorkers) -> bool {
        let own_failures = failure_count(worker, round, id);
        if own_failures == 0 {
            return true;
        }
        free.iter()
            .filter_map(|(_, stream)| self.workers.open.get(stream))
            .all(|other| failure_count(other, round, id) >= own_failures)
    }

    /// Sends duplicate requests to idle workers for samples that are unusually slow or whose worker
    /// has stalled. The first result is used, since the same seed and policy version give the same
    /// tokens.
    fn hedge(&mut self) {
        for id in self.late_samples() {
            let Some(choice) = self.choose_second_worker(id) else {
                continue;
            };
            if let Some(worker) = self.workers.open.get_mut(&choice.stream)
                && let Some(round) = self.rounds.for_group(id.group)
            {
                self.out
                    .push(assign(worker, round, id.group, choice, self.now));
            }
        }
    }

    /// Returns the samples that are overdue: all samples on stalled workers, and unusually slow
    /// samples on the other workers.
    fn late_samples(&self) -> Vec<SampleId> {
        let mut late = Vec::new();
        for worker in self.workers.open.values() {
            let is_stalled = self.is_stalled(worker);
            for (&id, &assigned_at) in &worker.in_flight {
                if is_stalled || self.now > assigned_at + self.straggler_timeout(id) {
                    late.push(id);
                }
            }
        }
        late
    }

    fn is_stalled(&self, worker: &Worker) -> bool {
        self.now > worker.progress + self.plan.stall_timeout
    }

    /// Returns how long a sample may take before it counts as a straggler. The timeout is a
    /// multiple of the slowest completed sample's time in the same step or evaluation, or in the
    /// previous one if no sample has completed yet.
    fn straggler_timeout(&self, id: SampleId) -> Duration {
        let slowest = match self.rounds.open.get(&id.group.round()) {
            Some(round) if !round.slowest.is_zero() => round.slowest,
            _ => self.rounds.slowest,
        };
        let timeout = if slowest.is_zero() {
            self.plan.progress_timeout
        } else {
            slowest * STRAGGLER_FACTOR
        };
        timeout.max(self.plan.stall_timeout)
    }

    /// Chooses a healthy worker with free capacity to run a duplicate of a slow sample. Returns
    /// `None` if the sample is already duplicated.
    fn choose_second_worker(&self, id: SampleId) -> Option<Choice> {
        let round = self.rounds.open.get(&id.group.round())?;
        if round.workers_of_sample(id).len() != 1 {
            return None;
        }
        for worker in self.workers.with_free_slots() {
            if worker.in_flight.contains_key(&id) || self.is_stalled(worker) {
                continue;
            }
            if let Some(version) = self.eligible_version(worker, round) {
                return Some(Choice {
                    stream: worker.stream,
                    version,
                    indices: vec![id.index],
                });
            }
        }
        None
    }
}

/// Given a model call of a multi-turn episode, returns the worker that served the episode's
/// previous call.
fn previous_worker(round: &Round, group: GroupId, index: u32) -> Option<StreamId> {
    let episode = episode_of(SampleId { group, index });
    round.sample(episode)?.last_worker
}

fn failure_count(worker: &Worker, round: &Round, id: SampleId) -> u32 {
    round
        .sample(id)
        .and_then(|sample| sample.failures.get(&worker.id))
        .map_or(0, |failure| failure.times)
}

/// Records that a worker is sampling these samples of a group, and returns the command to send to
/// it.
fn assign(
    worker: &mut Worker,
    round: &mut Round,
    group: GroupId,
    choice: Choice,
    now: Duration,
) -> Command {
    for &index in &choice.indices {
        let id = SampleId { group, index };
        round.send(id, worker.stream);
        worker.in_flight.insert(id, now);
    }
    let assignment = Assignment {
        group,
        indices: choice.indices,
        version: choice.version,
        exact: matches!(round.allowed_versions, AllowedVersions::Exactly(_)),
    };
    Command::Sample(worker.stream, assignment)
}
