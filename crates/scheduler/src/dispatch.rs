//! Load balancing: assigns samples to workers, and hedges stragglers by giving their samples to a
//! second worker.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use tina_run_state::{GroupId, SampleId, Version};

use crate::{
    Assignment, Command, Scheduler, StreamId, episode_of,
    round::{AllowedVersions, Round},
    workers::Worker,
};

/// A sample is a straggler if it takes this many times as long as the slowest completed sample of
/// its round.
const STRAGGLER_FACTOR: u32 = 4;

/// Workers that may sample for a round. Those with the most free slots come first, and among equals
/// the one that connected first.
type FreeWorkers = BTreeSet<(Reverse<u32>, StreamId)>;

/// The samples of one group that no worker has yet.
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
    /// Assigns samples to free slots, the earliest round first. The cost for a sample grows with
    /// the number of workers that have free slots, but not with the number of all workers.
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

    /// The policy version with which a worker may sample for a round, or `None` if it may not. A
    /// worker that is draining before it loads a new adapter gets no more samples.
    fn eligible_version(&self, worker: &Worker, round: &Round) -> Option<Version> {
        let version = worker.loaded?;
        let is_ready = worker.is_usable() && !worker.health.in_backoff(self.now);
        let is_draining = self.plan.drain && worker.loaded != self.policy();
        let fits =
            is_ready && !is_draining && round.allowed_versions.allows(version, &self.done.versions);
        fits.then_some(version)
    }

    /// Assigns the groups in order. A group goes to a worker that has already prefilled its prompt,
    /// or else to the one with the most free slots. Samples that don't fit there go to the next
    /// worker.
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
            .workers_of(pending.group)
            .filter_map(|stream| self.free_entry(stream, free))
            .collect();
        let mut candidates = with_cached_prompt.iter().chain(free);
        candidates.find_map(|&(_, stream)| self.offer(stream, round, pending, free))
    }

    /// Sends an episode's call back to the worker that served its previous call, if that worker has
    /// a free slot, because its prefix cache holds the conversation.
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

    /// A worker's entry in `free`, or `None` if it has no free slot for this round.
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

    /// A worker that failed on a sample may retry it only if every free worker has failed on it at
    /// least as often.
    fn may_try(&self, worker: &Worker, round: &Round, id: SampleId, free: &FreeWorkers) -> bool {
        let own_failures = failure_count(worker, round, id);
        if own_failures == 0 {
            return true;
        }
        free.iter()
            .filter_map(|(_, stream)| self.workers.open.get(stream))
            .all(|other| failure_count(other, round, id) >= own_failures)
    }

    /// Duplicates on idle workers the samples of stalled workers and stragglers. The first result
    /// is used, since the same seed and version give the same tokens.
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

    /// The samples of stalled workers, and the stragglers of all others.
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

    /// How long a sample may take before it is a straggler. Until a sample of its round has
    /// completed, the previous round's slowest sample sets the scale.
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

    /// Chooses a healthy worker with a free slot to duplicate a sample that only one worker has.
    fn choose_second_worker(&self, id: SampleId) -> Option<Choice> {
        let round = self.rounds.open.get(&id.group.round())?;
        if round.workers_at(id).len() != 1 {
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

/// The worker that served the last call of this call's episode.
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
