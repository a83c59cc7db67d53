//! A round is the set of samples for one training step or one evaluation. This tracks which are
//! pending, in flight, scored and journaled.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use tina_base::{GroupId, Purpose, RoundId, SampleId, Version};
use tina_results::{Comparison, Completion, Group};

use crate::{
    PromptKey, SchedulerPlan, StreamId,
    dispatch::forecast::Lengths,
    rounds::{
        episodes::{episode_of, is_call},
        length_distribution::LengthHistogram,
        sample::{SampleRecord, SampleState},
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AllowedVersions {
    /// Completions must come from exactly the given policy version, as in evaluations and
    /// synchronous, on-policy training.
    Exactly(Version),
    /// Completions may come from the policy version of the given step or of any later step.
    Since(u64),
}

impl AllowedVersions {
    /// Whether every version that sampled the completion is allowed. `history` holds the version of
    /// each finished step.
    pub(crate) fn admits(self, completion: &Completion, history: &[Version]) -> bool {
        let mut versions = completion.versions().iter();
        versions.all(|&version| self.allows(version, history))
    }

    pub(crate) fn allows(self, version: Version, history: &[Version]) -> bool {
        match self {
            Self::Exactly(exact) => version == exact,
            Self::Since(oldest) => {
                version.step >= oldest && history.get(version.step as usize) == Some(&version)
            }
        }
    }
}

impl fmt::Display for AllowedVersions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exactly(version) => write!(out, "{version}"),
            Self::Since(step) => write!(out, "a version from step {step} or later"),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct RoundShape {
    pub(crate) groups: u32,
    pub(crate) per_group: u32,
    /// How many times dynamic sampling may replace a group without any advantage.
    pub(crate) max_resamples: u32,
    pub(crate) comparison: Comparison,
}

impl RoundShape {
    pub(crate) fn new(plan: &SchedulerPlan, id: RoundId) -> Self {
        match id.purpose() {
            Purpose::Eval => Self {
                groups: plan.eval_examples,
                per_group: plan.eval_samples,
                max_resamples: 0,
                comparison: Comparison::Sum,
            },
            Purpose::Train => Self {
                groups: plan.groups_of(id.step()),
                per_group: plan.samples_per_group,
                max_resamples: plan.max_resamples,
                comparison: plan.comparison.clone(),
            },
        }
    }

    fn samples(&self, group: GroupId) -> impl Iterator<Item = SampleId> + use<> {
        (0..self.per_group).map(move |index| SampleId { group, index })
    }
}

/// The samples of one round, in a fixed order.
///
/// Each group has a position in the batch, called its place. When dynamic sampling replaces a
/// group, the new group keeps the place and gets the next unused number for it. With 8 groups per
/// step, place 3 holds group 3, then group 11, then group 19.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) id: RoundId,
    pub(crate) allowed_versions: AllowedVersions,
    pub(crate) opened: Duration,
    pub(crate) last_arrival: Duration,
    /// The lengths of the completions that workers have sent so far.
    pub(crate) lengths: Lengths,
    /// Unlike `lengths`, this includes the completions that were restored from the journal.
    pub(crate) histogram: LengthHistogram,
    /// The seconds in which the workers could finish the pending samples, at the last forecast.
    pub(crate) expected_finish: Option<f64>,
    /// When the last completion of this step or evaluation was written to the run's database.
    pub(crate) completed: Option<Duration>,
    pub(crate) tokens: u64,
    /// The round's part of the time in which workers had samples.
    pub(crate) own_seconds: f64,
    /// Whether some completions were sampled before a restart, and so weren't timed.
    has_restored: bool,
    /// The groups that dynamic sampling has replaced.
    pub(crate) replaced: BTreeMap<GroupId, Group>,
    /// The batch positions of the groups that had completions discarded as too stale.
    outdated: BTreeSet<u32>,
    shape: RoundShape,
    /// How often dynamic sampling has replaced the group at each batch position. A missing entry
    /// means 0.
    resamples: BTreeMap<u32, u32>,
    samples: Vec<SampleRecord>,
    /// The episodes' model calls that are in flight, by call id.
    calls: BTreeMap<SampleId, SampleRecord>,
    /// Whether the samples are episodes, which an environment runs instead of a worker.
    has_episodes: bool,
    pending: BTreeSet<SampleId>,
    /// The completions that wait for the rest of the batch, because a reward function scores them
    /// all together.
    unscored: Vec<Completion>,
    pub(crate) in_flight: usize,
    /// The number of samples that have arrived, but aren't in the journal yet.
    arrived: usize,
    pub(crate) done: usize,
}

impl Round {
    pub(crate) fn new(
        id: RoundId,
        admits: AllowedVersions,
        shape: RoundShape,
        now: Duration,
    ) -> Self {
        let count = shape.groups as usize * shape.per_group as usize;
        let groups = (0..shape.groups).map(|place| id.group(place));
        let pending = groups.flat_map(|group| shape.samples(group)).collect();
        Self {
            id,
            allowed_versions: admits,
            opened: now,
            last_arrival: now,
            lengths: Lengths::default(),
            histogram: LengthHistogram::default(),
            expected_finish: None,
            completed: None,
            tokens: 0,
            own_seconds: 0.0,
            has_restored: false,
            replaced: BTreeMap::new(),
            outdated: BTreeSet::new(),
            resamples: BTreeMap::new(),
            samples: (0..count).map(|_| SampleRecord::default()).collect(),
            calls: BTreeMap::new(),
            has_episodes: false,
            pending,
            unscored: Vec::new(),
            shape,
            in_flight: 0,
            arrived: 0,
            done: 0,
        }
    }

    /// The number of samples or model calls that wait for a worker.
    pub(crate) fn unassigned(&self) -> usize {
        self.pending.len()
    }

    fn resamples(&self, place: u32) -> u32 {
        self.resamples.get(&place).copied().unwrap_or(0)
    }

    /// Returns the id of the group that currently occupies position `place` in the batch.
    fn group(&self, place: u32) -> GroupId {
        self.id
            .group(place + self.shape.groups * self.resamples(place))
    }

    /// Returns a group's position in the batch, and how many earlier groups dynamic sampling
    /// replaced at that position.
    fn place_of(&self, group: GroupId) -> Option<(u32, u32)> {
        let place = group.number().checked_rem(self.shape.groups)?;
        let resamples = group.number() / self.shape.groups;
        (group.round() == self.id).then_some((place, resamples))
    }

    /// Returns the batch position of a sample's group, or `None` if the sample is not currently
    /// part of this batch.
    fn place(&self, id: SampleId) -> Option<u32> {
        let (place, resamples) = self.place_of(id.group)?;
        (id.index < self.shape.per_group && resamples == self.resamples(place)).then_some(place)
    }

    /// Whether a sample belongs to a group that dynamic sampling replaced. Such samples are in the
    /// journal.
    pub(crate) fn was_replaced(&self, id: SampleId) -> bool {
        let is_replaced = |(place, resamples)| resamples < self.resamples(place);
        id.index < self.shape.per_group && self.place_of(id.group).is_some_and(is_replaced)
    }

    /// The index of a sample in `samples`.
    fn at(&self, place: u32, index: u32) -> usize {
        place as usize * self.shape.per_group as usize + index as usize
    }

    /// Looks up the record of a sample or of an episode's model call. Returns `None` if the id is
    /// not currently part of this step or evaluation.
    pub(crate) fn sample(&self, id: SampleId) -> Option<&SampleRecord> {
        if is_call(id) {
            return self.calls.get(&id);
        }
        self.samples.get(self.at(self.place(id)?, id.index))
    }

    fn sample_mut(&mut self, id: SampleId) -> Option<&mut SampleRecord> {
        if is_call(id) {
            return self.calls.get_mut(&id);
        }
        let at = self.at(self.place(id)?, id.index);
        self.samples.get_mut(at)
    }

    pub(crate) fn state(&self, id: SampleId) -> Option<&SampleState> {
        Some(&self.sample(id)?.state)
    }

    /// Changes the state of a sample and updates the per-state counts. The individual model calls
    /// of an episode are not counted.
    fn set(&mut self, id: SampleId, state: SampleState) {
        let Some(sample) = self.sample_mut(id) else {
            return;
        };
        let old = std::mem::replace(&mut sample.state, state);
        let is_under_way =
            |state: &SampleState| matches!(state, SampleState::InFlight(_) | SampleState::Playing);
        let new = &sample.state;
        let (under_way, done) = (is_under_way(new), new.done().is_some());
        let has_arrived = |state: &SampleState| usize::from(matches!(state, SampleState::Arrived));
        let arrived = has_arrived(new);
        if matches!(new, SampleState::Pending) {
            self.pending.insert(id);
        } else {
            self.pending.remove(&id);
        }
        if is_call(id) {
            return;
        }
        self.in_flight = self.in_flight + usize::from(under_way) - usize::from(is_under_way(&old));
        self.arrived = self.arrived + arrived - has_arrived(&old);
        self.done = self.done + usize::from(done) - usize::from(old.done().is_some());
    }

    /// Returns the episodes that haven't started, and marks them as running.
    pub(crate) fn begin_episodes(&mut self) -> Vec<SampleId> {
        self.has_episodes = true;
        let pending = self.pending.iter().copied();
        let episodes: Vec<SampleId> = pending.filter(|&id| !is_call(id)).collect();
        for &episode in &episodes {
            self.set(episode, SampleState::Playing);
        }
        episodes
    }

    /// Adds a model call, if its episode is running.
    pub(crate) fn begin_call(&mut self, call: SampleId, prompt: PromptKey) {
        if matches!(self.state(episode_of(call)), Some(SampleState::Playing)) {
            let record = SampleRecord {
                prompt,
                ..SampleRecord::default()
            };
            self.calls.insert(call, record);
            self.pending.insert(call);
        }
    }

    /// Ends an episode's model call, which the worker on `stream` has answered. Returns the workers
    /// that were sampling the call.
    pub(crate) fn answer_call(&mut self, call: SampleId, stream: StreamId) -> Vec<StreamId> {
        if let Some(episode) = self.sample_mut(episode_of(call)) {
            episode.last_worker = Some(stream);
        }
        self.end_call(call)
    }

    /// Ends an episode's model call, and returns the workers that were sampling it.
    pub(crate) fn end_call(&mut self, call: SampleId) -> Vec<StreamId> {
        self.pending.remove(&call);
        let ended = self.calls.remove(&call);
        ended.map_or_else(Vec::new, |ended| ended.state.workers().to_vec())
    }

    /// Marks a sample as arrived, or an episode as ended; it then waits to be scored and journaled.
    /// Returns the workers that were sampling it.
    pub(crate) fn end_sampling(&mut self, id: SampleId, now: Duration) -> Vec<StreamId> {
        let at = match self.state(id) {
            Some(SampleState::InFlight(at)) => at.clone(),
            Some(SampleState::Pending | SampleState::Playing) => Vec::new(),
            _ => return Vec::new(),
        };
        self.set(id, SampleState::Arrived);
        self.last_arrival = now;
        at
    }

    pub(crate) fn send(&mut self, id: SampleId, stream: StreamId) {
        match self.sample_mut(id).map(|sample| &mut sample.state) {
            Some(SampleState::InFlight(at)) => at.push(stream),
            _ => self.set(id, SampleState::InFlight(vec![stream])),
        }
    }

    /// Takes a sample away from a worker. If no other worker has it, it becomes pending again.
    pub(crate) fn take_from(&mut self, id: SampleId, stream: StreamId) {
        let Some(sample) = self.sample_mut(id) else {
            return;
        };
        if let SampleState::InFlight(at) = &mut sample.state {
            at.retain(|other| *other != stream);
            if at.is_empty() {
                self.set(id, SampleState::Pending);
            }
        }
    }

    /// Registers the worker on `stream` to be acknowledged once the sample's completion is stored
    /// in the run's database.
    pub(crate) fn wait_for(&mut self, id: SampleId, stream: StreamId) {
        if let Some(sample) = self.sample_mut(id)
            && !sample.waiting.contains(&stream)
        {
            sample.waiting.push(stream);
        }
    }

    /// Holds a completion back until the whole batch has arrived. The last call returns the batch,
    /// ordered by group and sample.
    pub(crate) fn collect(&mut self, completion: Completion) -> Option<Vec<Completion>> {
        self.unscored.push(completion);
        if self.unscored.len() < self.samples.len() {
            return None;
        }
        self.unscored.sort_by_key(Completion::id);
        Some(std::mem::take(&mut self.unscored))
    }

    /// Stores a completion's rewards. Returns false if the sample wasn't waiting for them.
    pub(crate) fn scored(&mut self, scored: &Arc<Completion>) -> bool {
        match self.sample_mut(scored.id()) {
            Some(sample)
                if matches!(sample.state, SampleState::Arrived) && sample.scored.is_none() =>
            {
                sample.scored = Some(scored.clone());
                true
            }
            _ => false,
        }
    }

    /// Records that a completion is now stored in the run's database. Returns the workers that are
    /// waiting for an acknowledgement.
    pub(crate) fn recorded(&mut self, scored: &Arc<Completion>, now: Duration) -> Vec<StreamId> {
        let id = scored.id();
        let Some(sample) = self.sample_mut(id) else {
            return Vec::new();
        };
        // Compare by pointer, because a completion from before a rollback may have the same id.
        let own = |taken: &mut Arc<Completion>| Arc::ptr_eq(taken, scored);
        let Some(scored) = sample.scored.take_if(own) else {
            return Vec::new();
        };
        let waiting = std::mem::take(&mut sample.waiting);
        self.finish(id, scored, now);
        waiting
    }

    /// Restores a stored completion when a run resumes. If dynamic sampling replaced a group, the
    /// original group must be restored before its replacement. A completion whose policy version is
    /// no longer allowed is sampled again. One of another step or evaluation is ignored.
    pub(crate) fn restore(&mut self, scored: &Arc<Completion>, history: &[Version], now: Duration) {
        let id = scored.id();
        let Some(place) = self.place(id) else {
            return;
        };
        if self.allowed_versions.admits(scored, history) {
            self.histogram.add(scored.tokens().len() as u32);
            self.has_restored = true;
            self.finish(id, scored.clone(), now);
        } else {
            self.outdated.insert(place);
        }
    }

    /// Marks a sample as done. If that completes a group without any advantage, dynamic
    /// sampling replaces the group.
    fn finish(&mut self, id: SampleId, scored: Arc<Completion>, now: Duration) {
        self.tokens += scored.tokens().len() as u64;
        self.set(id, SampleState::Done(scored));
        if let Some(place) = self.place(id)
            && self.resamples(place) < self.shape.max_resamples
            && self.has_zero_advantage(place)
        {
            *self.resamples.entry(place).or_default() += 1;
            let group = self.completions(place).flatten().cloned().collect();
            self.replaced.insert(id.group, group);
            for id in self.shape.samples(self.group(place)) {
                let at = self.at(place, id.index);
                self.samples[at] = SampleRecord::default();
                self.pending.insert(id);
                self.done -= 1;
            }
        }
        self.completed = self.is_complete().then_some(now);
    }

    /// Iterates over the samples of the group at batch position `place`. Each item is the sample's
    /// completion, or `None` if the completion isn't stored yet.
    fn completions(&self, place: u32) -> impl Iterator<Item = Option<&Arc<Completion>>> {
        let first = self.at(place, 0);
        let samples = &self.samples[first..first + self.shape.per_group as usize];
        samples.iter().map(|sample| sample.state.done())
    }

    /// Whether the group at batch position `place` is complete and all its advantages would be
    /// zero. Rewards that depend on the whole group are ignored.
    fn has_zero_advantage(&self, place: u32) -> bool {
        let group: Option<Group> = self.completions(place).map(|one| one.cloned()).collect();
        group.is_some_and(|group| !self.shape.comparison.has_nonzero_advantage(&group))
    }

    pub(crate) fn fail(&mut self, id: SampleId, worker: &Arc<str>, error: &str) {
        if let Some(sample) = self.sample_mut(id) {
            let failure = sample.failures.entry(worker.clone()).or_default();
            failure.times = failure.times.saturating_add(1);
            error.clone_into(&mut failure.error);
        }
    }

    /// How often a worker has failed on this sample or call.
    pub(crate) fn failures(&self, id: SampleId, worker: &str) -> u32 {
        let failure = self.sample(id).and_then(|one| one.failures.get(worker));
        failure.map_or(0, |failure| failure.times)
    }

    /// The workers that are sampling this sample or call.
    pub(crate) fn workers_of_sample(&self, id: SampleId) -> &[StreamId] {
        self.state(id).map_or(&[], SampleState::workers)
    }

    /// The workers that are sampling any sample of this group, and so have its prompt in their KV
    /// cache.
    pub(crate) fn workers_of_group(&self, group: GroupId) -> impl Iterator<Item = StreamId> {
        let ids = self.shape.samples(group);
        ids.flat_map(|id| self.workers_of_sample(id)).copied()
    }

    /// Returns the first group after `last` that has unassigned samples, together with the indices
    /// of those samples.
    pub(crate) fn next_pending(&self, last: Option<GroupId>) -> Option<(GroupId, Vec<u32>)> {
        let end = |group| SampleId {
            group,
            index: u32::MAX,
        };
        let after = last.map_or(Bound::Unbounded, |last| Bound::Excluded(end(last)));
        let first = *self.pending.range((after, Bound::Unbounded)).next()?;
        let samples = self.pending.range(first..=end(first.group));
        Some((first.group, samples.map(|id| id.index).collect()))
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Whether a sample or a model call has yet to arrive from a worker.
    pub(crate) fn needs_workers(&self) -> bool {
        let is_sampling = self.in_flight > 0 && !self.has_episodes;
        is_sampling || self.has_pending() || !self.calls.is_empty()
    }

    /// The number of samples or model calls that workers are sampling.
    pub(crate) fn at_workers(&self) -> usize {
        if self.has_episodes {
            return self.calls.len().saturating_sub(self.pending.len());
        }
        self.in_flight
    }

    /// Returns the throughput of all workers while they sampled this round.
    pub(crate) fn tokens_per_second(&self) -> Option<f64> {
        let is_timed = !self.has_restored && self.own_seconds > 0.0;
        is_timed.then(|| self.tokens as f64 / self.own_seconds)
    }

    /// Whether completions are being scored or written to the journal.
    pub(crate) fn is_scoring(&self) -> bool {
        self.arrived > self.unscored.len()
    }

    pub(crate) fn group_size(&self) -> u32 {
        self.shape.per_group
    }

    pub(crate) fn total(&self) -> usize {
        self.samples.len()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.done == self.samples.len()
    }

    /// The number of groups with completions that were discarded as too stale.
    pub(crate) fn outdated(&self) -> u32 {
        self.outdated.len() as u32
    }

    /// How many completions wait for their scores, or for the journal.
    pub(crate) fn arrived(&self) -> usize {
        let samples = self.samples.iter();
        samples
            .filter(|sample| matches!(sample.state, SampleState::Arrived))
            .count()
    }

    /// How many groups have samples to assign, and how many are complete.
    pub(crate) fn group_counts(&self) -> (u32, u32) {
        let waiting = self.pending.iter().map(|id| id.group.with_call(0));
        let mut waiting: Vec<GroupId> = waiting.collect();
        waiting.dedup();
        let is_complete = |place: &u32| self.completions(*place).all(|one| one.is_some());
        let complete = (0..self.shape.groups).filter(is_complete).count();
        (waiting.len() as u32, complete as u32)
    }

    /// Returns all groups and their completions in order. Sampling must have finished.
    pub(crate) fn batch(&self) -> Vec<Group> {
        let group = |place| self.completions(place).flatten().cloned().collect();
        (0..self.shape.groups).map(group).collect()
    }
}
