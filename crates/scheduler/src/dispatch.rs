//! Assigns samples to workers, and gives late ones to a second worker.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use tina_run_state::{GroupId, SampleId, Version};

use crate::{
    Assignment, Command, Scheduler, StreamId, episode_of,
    round::{Admits, Round},
    workers::Worker,
};

/// A sample is late if it takes this many times as long as the slowest one that has arrived in its
/// round.
const LATE: u32 = 4;

/// Workers that may sample for a round. Those with the most free slots come first, and among equals
/// the one that connected first.
type Free = BTreeSet<(Reverse<u32>, StreamId)>;

impl Scheduler {
    /// Assigns samples to free slots, the earliest round first. The cost for a sample grows with
    /// the number of workers that have free slots, but not with the number of all workers.
    pub(super) fn dispatch(&mut self) {
        self.begin_episodes();
        let all = std::mem::take(&mut self.workers.needs_dispatch);
        if all {
            self.workers.free = self.workers.open.keys().copied().collect();
        } else if !self.rounds.has_pending() {
            return;
        }
        let mut rounds = std::mem::take(&mut self.rounds.open);
        for round in rounds.values_mut() {
            self.hand_out(round);
        }
        self.rounds.open = rounds;
        let workers = &self.workers.open;
        let has_free = |stream: &StreamId| workers.get(stream).is_some_and(|w| w.free() > 0);
        self.workers.free.retain(has_free);
        if all && !self.workers.free.is_empty() && !self.rounds.has_pending() {
            self.hedge();
        }
    }

    /// The version with which a worker may sample for a round, if there is one. If it has to finish
    /// its samples before it takes the new adapter, it gets no more.
    fn fits(&self, worker: &Worker, round: &Round) -> Option<Version> {
        let version = worker.loaded?;
        let is_ready = worker.is_usable() && !worker.health.in_backoff(self.now);
        let is_draining = self.plan.drain && worker.loaded != self.policy();
        let fits = is_ready && !is_draining && round.admits.allows(version, &self.done.versions);
        fits.then_some(version)
    }

    /// Assigns the groups in order. A group goes to the worker that has computed its prompt
    /// already, or else to the one with the most free slots. Samples that don't fit there go to the
    /// next worker.
    fn hand_out(&mut self, round: &mut Round) {
        if !round.has_pending() {
            return;
        }
        let workers = self.workers.with_free_slots();
        let mut free: Free = workers
            .filter(|worker| self.fits(worker, round).is_some())
            .map(|worker| (Reverse(worker.free()), worker.stream))
            .collect();
        let mut skipped = None;
        while !free.is_empty()
            && let Some((group, indices)) = round.next_pending(skipped)
        {
            let Some((stream, version, indices)) = self.choose(round, group, &indices, &free)
            else {
                skipped = Some(group);
                continue;
            };
            let Some(worker) = self.workers.open.get_mut(&stream) else {
                return;
            };
            free.remove(&(Reverse(worker.free()), stream));
            self.out
                .push(assign(worker, round, group, indices, version, self.now));
            if worker.free() > 0 {
                free.insert((Reverse(worker.free()), stream));
            }
        }
    }

    /// Chooses the worker for samples of a group, the version, and the samples that it gets. A
    /// worker that failed at a sample gets it again only if all others with free slots failed as
    /// often. An episode goes back to the worker that answered it last, if that one has a free
    /// slot.
    fn choose(
        &self,
        round: &Round,
        group: GroupId,
        indices: &[u32],
        free: &Free,
    ) -> Option<(StreamId, Version, Vec<u32>)> {
        let failures = |worker: &Worker, index: u32| {
            let sample = round.sample(SampleId { group, index });
            let own = sample.and_then(|sample| sample.failures.get(&worker.id));
            own.map_or(0, |failure| failure.times)
        };
        let all_failed = |times, index| {
            let mut others = free.iter().filter_map(|at| self.workers.open.get(&at.1));
            others.all(|other| failures(other, index) >= times)
        };
        let takes = |stream: StreamId, indices: &[u32]| {
            let worker = self.workers.open.get(&stream)?;
            let version = self.fits(worker, round)?;
            let may = |index: &u32| match failures(worker, *index) {
                0 => true,
                times => all_failed(times, *index),
            };
            let taken = indices.iter().copied().filter(may);
            let taken: Vec<u32> = taken.take(worker.free() as usize).collect();
            (!taken.is_empty()).then_some((stream, version, taken))
        };
        let is_free = |stream: StreamId| {
            let worker = self.workers.open.get(&stream)?;
            Some((Reverse(worker.free()), stream)).filter(|at| free.contains(at))
        };
        let last_worker = |&index: &u32| {
            let episode = episode_of(SampleId { group, index });
            round.sample(episode)?.last_worker
        };
        let last = indices.first().and_then(last_worker).and_then(is_free);
        if let Some((_, last)) = last {
            let is_own = |index: &u32| last_worker(index) == Some(last);
            let own: Vec<u32> = indices.iter().copied().filter(is_own).collect();
            if let Some(taken) = takes(last, &own) {
                return Some(taken);
            }
        }
        let have_it: Free = round.workers_of(group).filter_map(is_free).collect();
        have_it
            .iter()
            .chain(free)
            .find_map(|at| takes(at.1, indices))
    }

    /// Gives idle workers the samples of a worker that makes no progress, or whose samples take far
    /// longer than others. The first result counts, since the same seed and version give the same
    /// tokens.
    fn hedge(&mut self) {
        let (now, patience) = (self.now, self.plan.stall_timeout);
        let overdue = move |worker: &Worker| now > worker.progress + patience;
        let late = |id: SampleId, asked: Duration| {
            let round = self.rounds.open.get(&id.group.round());
            let slowest = round.map_or(Duration::ZERO, |round| round.slowest);
            // If no sample has arrived yet, the previous round decides.
            let slowest = [slowest, self.rounds.slowest]
                .into_iter()
                .find(|time| !time.is_zero());
            let most = slowest.map_or(self.plan.progress_timeout, |time| time * LATE);
            now > asked + patience.max(most)
        };
        let mut stalled: Vec<SampleId> = Vec::new();
        for worker in self.workers.open.values() {
            let all = overdue(worker);
            let samples = worker.in_flight.iter();
            let samples = samples.filter(|(id, asked)| all || late(**id, **asked));
            stalled.extend(samples.map(|(id, _)| id));
        }
        for id in stalled {
            let round = self.rounds.open.get(&id.group.round());
            let Some(round) = round.filter(|round| round.workers_at(id).len() == 1) else {
                continue;
            };
            let fit = |worker: &Worker| {
                let busy = worker.in_flight.contains_key(&id) || overdue(worker);
                let version = self.fits(worker, round).filter(|_| !busy)?;
                Some((worker.stream, version))
            };
            let idle = self.workers.with_free_slots().find_map(fit);
            if let Some((stream, version)) = idle
                && let Some(worker) = self.workers.open.get_mut(&stream)
                && let Some(round) = self.rounds.of(id.group)
            {
                let indices = vec![id.index];
                self.out
                    .push(assign(worker, round, id.group, indices, version, now));
            }
        }
    }
}

/// Notes that a worker samples for a group from now on, and makes the command for it.
fn assign(
    worker: &mut Worker,
    round: &mut Round,
    group: GroupId,
    indices: Vec<u32>,
    version: Version,
    now: Duration,
) -> Command {
    for &index in &indices {
        let id = SampleId { group, index };
        round.send(id, worker.stream);
        worker.in_flight.insert(id, now);
    }
    let assignment = Assignment {
        group,
        indices,
        version,
        exact: matches!(round.admits, Admits::Exactly(_)),
    };
    Command::Sample(worker.stream, assignment)
}
