//! Decides what a missing score means: that the reward can't score this completion, or that the
//! reward is down. This is a pure state machine, whose actions the event loop executes.
//!
//! 1. A completion that lacks a score is held, and not journaled, until the rest of its round (the
//!    step or evaluation) is done.
//! 2. The reward is probed with a *control*: a completion that it has scored before. While the probe
//!    fails, the reward is down, and the round waits.
//! 3. The held completions are scored again, and the reward is probed once more. Those that have failed
//!    between two successful probes are released as unscored.
//!
//! A reward is also down if it fails on every completion of a training step, because its control may
//! have come from a cache. An outage that lasts too long ends the run before the step is trained.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tina_run_state::{Completion, Purpose, RoundId, SampleId};
use tina_scheduler::RoundProgress;

const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// Shorter outages aren't reported, because an unreliable reward fails a probe now and then.
const QUIET_OUTAGE: Duration = Duration::from_secs(1);
/// A completion may itself crash the reward's service, so the probe after it never succeeds. It is
/// released after this many retries.
const MAX_RETRIES: u32 = 3;
/// Fewer errors in a row may be single completions that each run into a long timeout.
const MIN_ERRORS_IN_OUTAGE: u32 = 8;

/// How a reward's missing scores are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// They are final, because the reward is built in, or neither training nor evaluation needs it.
    Never,
    PerCompletion,
    /// The reward compares the completions of a step, so it is only retried if none has a score.
    PerStep,
    /// An episode is expensive and has no control, so it is only repeated if its whole round failed.
    Episodes,
}

/// A reward's failure to score a completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The reward's position in the config.
    pub(crate) reward: usize,
    pub(crate) reason: String,
}

impl Failure {
    pub(crate) fn new(completion: &Completion, reward: usize) -> Self {
        let reason = completion.rewards[reward].reason.clone();
        Self {
            reward,
            reason: reason.unwrap_or_default(),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(crate) enum Action {
    /// The completion's rewards are final.
    Release(Arc<Completion>),
    /// Compute the missing scores of these rewards, and pass the completions to
    /// [`FailureTracker::scored`] together.
    Retry(Vec<Arc<Completion>>, BTreeSet<usize>),
    /// Score the controls of these rewards, and pass the result to [`FailureTracker::probed`].
    Probe(RoundId, BTreeSet<usize>),
    ReportFirstError(Failure),
    ReportOutage(Failure),
    ReportRecovery,
    /// The reward has never given a score, so waiting is unlikely to help.
    GiveUpOnBrokenReward(Failure),
    GiveUpOnOutage(RoundId, Failure),
}

#[derive(Debug)]
struct HeldCompletion {
    completion: Arc<Completion>,
    /// The rewards whose scores are in doubt. There is at least one.
    missing: Vec<usize>,
}

impl HeldCompletion {
    fn errors(&self) -> impl Iterator<Item = Failure> {
        let missing = self.missing.iter();
        missing
            .filter(|&&reward| self.completion.rewards[reward].is_error)
            .map(|&reward| Failure::new(&self.completion, reward))
    }
}

#[derive(Debug, Default)]
struct HeldRound {
    held: BTreeMap<SampleId, HeldCompletion>,
    retries: BTreeMap<SampleId, u32>,
    /// The completions that were retried after a successful probe, with no outage since.
    confirmed: BTreeSet<SampleId>,
    is_probing: bool,
    next_probe: Duration,
    down_since: Option<Duration>,
    /// The start and the length of the current series of errors, counted once sampling is over.
    error_streak: Option<(Duration, u32)>,
}

#[derive(Debug, Default)]
pub(crate) struct FailureTracker {
    /// This has an entry for each reward.
    policies: Vec<RetryPolicy>,
    max_outage: Duration,
    /// The rewards that have given a score in this run.
    working: BTreeSet<usize>,
    /// The rewards whose first error has been reported.
    reported: BTreeSet<usize>,
    is_outage_reported: bool,
    rounds: BTreeMap<RoundId, HeldRound>,
    actions: Vec<Action>,
}

impl FailureTracker {
    pub(crate) fn new(policies: Vec<RetryPolicy>, max_outage: Duration) -> Self {
        Self {
            policies,
            max_outage,
            ..Self::default()
        }
    }

    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Notes that a reward gave a score before the run was resumed.
    pub(crate) fn mark_working(&mut self, reward: usize) {
        self.working.insert(reward);
    }

    pub(crate) fn is_working(&self, reward: usize) -> bool {
        self.working.contains(&reward)
    }

    /// Whether a round is waiting for a reward that is down.
    pub(crate) fn is_down(&self) -> bool {
        self.is_outage_reported
    }

    /// Drops all held completions, because a rollback has closed their rounds.
    pub(crate) fn clear(&mut self) {
        self.rounds.clear();
    }

    /// Releases or holds completions of one round that were scored together.
    pub(crate) fn scored(
        &mut self,
        now: Duration,
        completions: &[Arc<Completion>],
        progress: RoundProgress,
    ) {
        let has_value = |reward: &usize| {
            let mut values = completions
                .iter()
                .filter_map(|one| one.rewards.get(*reward));
            values.any(|value| value.value.is_some())
        };
        let scoring: BTreeSet<usize> = (0..self.policies.len()).filter(has_value).collect();
        self.working.extend(&scoring);

        for completion in completions {
            self.report_first_errors(completion);
            let held = HeldCompletion {
                completion: completion.clone(),
                missing: self.missing_scores(completion, &scoring),
            };
            let id = completion.id();
            if held.missing.is_empty() {
                self.actions.push(Action::Release(held.completion));
                self.count_error(now, id.group.round(), None);
                continue;
            }

            let error = held.errors().next().filter(|_| progress.is_sampled);
            let round = self.rounds.entry(id.group.round()).or_default();
            round.held.insert(id, held);
            self.count_error(now, id.group.round(), error);
        }
    }

    fn report_first_errors(&mut self, completion: &Completion) {
        for (reward, value) in completion.rewards.iter().enumerate() {
            if value.is_error && self.reported.insert(reward) {
                let failure = Failure::new(completion, reward);
                self.actions.push(Action::ReportFirstError(failure));
            }
        }
    }

    /// Returns the rewards whose missing scores may be due to an outage. `scoring` has those that
    /// gave a score to some completion that was scored together with this one.
    fn missing_scores(&self, completion: &Completion, scoring: &BTreeSet<usize>) -> Vec<usize> {
        let mut missing = Vec::new();
        for (reward, (policy, value)) in self.policies.iter().zip(&completion.rewards).enumerate() {
            if value.value.is_some() || value.share.is_some() || value.is_inapplicable {
                continue;
            }
            // A program may also answer null because its service is down, which only a control can show.
            let is_doubtful = value.is_error || self.working.contains(&reward);
            let is_retried = match policy {
                RetryPolicy::Never => false,
                RetryPolicy::PerCompletion => is_doubtful,
                RetryPolicy::PerStep => is_doubtful && !scoring.contains(&reward),
                RetryPolicy::Episodes => value.is_error,
            };
            if is_retried {
                missing.push(reward);
            }
        }
        missing
    }

    /// Extends a round's series of errors, or ends it if `error` is `None`. If every call hangs until
    /// its timeout, a large round would otherwise take hours to reach its first probe.
    fn count_error(&mut self, now: Duration, id: RoundId, error: Option<Failure>) {
        let Some(round) = self.rounds.get_mut(&id) else {
            return;
        };
        let Some(error) = error else {
            round.error_streak = None;
            return;
        };

        let (since, count) = round.error_streak.get_or_insert((now, 0));
        *count += 1;
        if *count >= MIN_ERRORS_IN_OUTAGE && now - *since > self.max_outage {
            self.actions.push(Action::GiveUpOnOutage(id, error));
        }
    }

    /// Probes the rewards of each round that waits only for its held completions. `progress` returns
    /// `None` for a round that is over.
    pub(crate) fn advance(
        &mut self,
        now: Duration,
        progress: impl Fn(RoundId) -> Option<RoundProgress>,
    ) {
        self.rounds.retain(|id, _| progress(*id).is_some());
        for (id, round) in &mut self.rounds {
            let remaining = progress(*id).map_or(0, |round| round.total - round.done);
            let is_ready = !round.held.is_empty() && round.held.len() >= remaining;
            if !is_ready || round.is_probing || now < round.next_probe {
                continue;
            }

            let mut errors = round.held.values().flat_map(HeldCompletion::errors);
            if let Some(error) = errors.find(|error| !self.working.contains(&error.reward)) {
                self.actions.push(Action::GiveUpOnBrokenReward(error));
                return;
            }
            round.is_probing = true;
            let rewards = missing_rewards(round.held.values());
            self.actions.push(Action::Probe(*id, rewards));
        }

        let is_down = self.rounds.values().any(|one| one.down_since.is_some());
        if self.is_outage_reported && !is_down {
            self.is_outage_reported = false;
            self.actions.push(Action::ReportRecovery);
        }
    }

    /// Takes the result of [`Action::Probe`]. `total` is the number of samples in the round.
    pub(crate) fn probed(
        &mut self,
        now: Duration,
        id: RoundId,
        total: usize,
        result: Result<(), Failure>,
    ) {
        let Some(round) = self.rounds.get_mut(&id).filter(|round| round.is_probing) else {
            return;
        };
        round.is_probing = false;
        if let Err(failure) = result {
            return self.wait(now, id, failure);
        }

        let has_episodes = self.policies.contains(&RetryPolicy::Episodes);
        let errors = round.held.values().filter_map(|held| held.errors().next());
        let mut errors: Vec<Failure> = errors.collect();
        // An evaluation trains nothing, so it may go without scores if a control has passed.
        let needs_score = id.purpose() == Purpose::Train || has_episodes;
        if needs_score && errors.len() >= total {
            let held = std::mem::take(&mut round.held);
            self.retry(held.into_values().collect());
            return self.wait(now, id, errors.swap_remove(0));
        }

        let was_down = round.down_since.take().is_some();
        round.error_streak = None;
        let mut retried = Vec::new();
        for (sample, held) in std::mem::take(&mut round.held) {
            let retries = round.retries.entry(sample).or_default();
            let is_confirmed = !round.confirmed.insert(sample) || *retries >= MAX_RETRIES;
            if is_confirmed || (has_episodes && !was_down) {
                self.actions.push(Action::Release(held.completion));
            } else {
                *retries += 1;
                retried.push(held);
            }
        }
        self.retry(retried);
    }

    fn retry(&mut self, held: Vec<HeldCompletion>) {
        if held.is_empty() {
            return;
        }
        let rewards = missing_rewards(held.iter());
        let completions = held.into_iter().map(|held| held.completion).collect();
        self.actions.push(Action::Retry(completions, rewards));
    }

    /// Schedules the next probe of a round whose reward is down, or gives up.
    fn wait(&mut self, now: Duration, id: RoundId, failure: Failure) {
        let Some(round) = self.rounds.get_mut(&id) else {
            return;
        };
        let outage = now - *round.down_since.get_or_insert(now);
        round.confirmed.clear();
        round.next_probe = now + (outage / 4).clamp(MIN_PAUSE, MAX_PAUSE);

        if outage >= self.max_outage {
            self.actions.push(Action::GiveUpOnOutage(id, failure));
        } else if outage >= QUIET_OUTAGE && !self.is_outage_reported {
            self.is_outage_reported = true;
            self.actions.push(Action::ReportOutage(failure));
        }
    }
}

fn missing_rewards<'a>(held: impl Iterator<Item = &'a HeldCompletion>) -> BTreeSet<usize> {
    held.flat_map(|held| &held.missing).copied().collect()
}

#[cfg(test)]
mod tests;
