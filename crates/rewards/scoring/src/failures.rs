//! Decides what a missing score means: that the reward can't score this completion, or that the
//! reward is down. This is a pure state machine, whose actions the event loop executes.
//!
//! 1. A completion that lacks a score is held, and not journaled, until the rest of its round (the
//!    step or evaluation) is done.
//! 2. A health check scores a *control*: a completion that the reward has scored before. While the check
//!    fails, the reward is down, and the round waits.
//! 3. The held completions are scored again, and the reward is checked once more. Those that have failed
//!    between two successful checks are released as unscored.
//!
//! A round also waits in two cases that no control can settle; see [`Cause`]. An outage that lasts too long ends the run before the step is trained.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tina_base::{GroupId, Purpose, RoundId, SampleId};
use tina_results::{Completion, RoundProgress};

const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// Shorter outages aren't reported, because an unreliable reward fails a check now and then.
const QUIET_OUTAGE: Duration = Duration::from_secs(1);
/// A completion may itself crash the reward's service, so the check after it never succeeds. It is
/// released after this many retries.
const MAX_RETRIES: u32 = 3;
/// Fewer errors in a row may be single completions that each run into a long timeout.
const MIN_ERRORS_IN_OUTAGE: u32 = 8;
/// A reward that has never given a score is taken to be broken after this many errors.
const MIN_ERRORS_OF_BROKEN_REWARD: usize = 16;
/// Such a reward probably has a bug, so it gets only this long, in case its service is still starting.
const WAIT_FOR_BROKEN_REWARD: Duration = Duration::from_secs(5);

/// How a reward's missing scores are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// They are final, because the reward is built in, or neither training nor evaluation needs it.
    Never,
    PerCompletion,
    /// The reward compares the completions of a step, so it is retried on all of them. That
    /// happens if it has failed on any with an error, or if none has a score.
    PerStep,
    /// An episode is expensive and has no control, so it is only repeated if its whole round failed.
    Episodes,
}

/// A reward's failure to score a completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The reward's position in the config.
    pub reward: usize,
    pub reason: String,
    /// This is false if the reward returned null.
    pub is_error: bool,
}

/// Why a round can't be finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The reward fails on its control, or on every call for a long time.
    Down,
    /// The reward fails on all completions of several prompts, which are the whole step. Its control
    /// passes, but that score may have come from a cache.
    WholeStep,
    /// The reward has no control, because it has never given a score.
    NeverScored,
}

impl Failure {
    pub fn new(completion: &Completion, reward: usize) -> Self {
        let value = &completion.rewards[reward];
        Self {
            reward,
            reason: value.reason.clone().unwrap_or_default(),
            is_error: value.is_error,
        }
    }
}

#[derive(Debug, PartialEq)]
pub enum Action {
    /// The completion's rewards are final.
    Release(Arc<Completion>),
    /// Compute the missing scores of these rewards, and pass the completions to
    /// [`FailureTracker::scored`] together.
    Retry(Vec<Arc<Completion>>, BTreeSet<usize>),
    /// Score the controls of these rewards, and pass the result to [`FailureTracker::health_checked`].
    CheckHealth(RoundId, BTreeSet<usize>),
    ReportFirstError(Failure),
    ReportOutage(Failure),
    ReportRecovery,
    /// The reward's null for its control is no longer taken for an outage.
    ReportUnreliableControl(Failure),
    GiveUp(RoundId, Failure, Cause),
}

#[derive(Debug)]
struct HeldCompletion {
    completion: Arc<Completion>,
    /// The rewards whose scores are in doubt. There is at least one.
    missing: Vec<usize>,
}

impl HeldCompletion {
    /// A reward for a whole step also holds the completions that it has scored.
    fn lacks_score(&self) -> bool {
        let rewards = &self.completion.rewards;
        self.missing
            .iter()
            .any(|&reward| rewards[reward].value.is_none())
    }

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
    /// The completions that were retried after a successful check, with no outage since.
    confirmed: BTreeSet<SampleId>,
    is_checking: bool,
    next_check: Duration,
    down_since: Option<Duration>,
    /// The start and the length of the current series of errors, counted once sampling is over.
    error_streak: Option<(Duration, u32)>,
}

#[derive(Debug, Default)]
pub struct FailureTracker {
    /// This has an entry for each reward.
    policies: Vec<RetryPolicy>,
    max_outage: Duration,
    /// The rewards that have given a score in this run.
    working: BTreeSet<usize>,
    /// The rewards whose first error has been reported.
    reported: BTreeSet<usize>,
    /// The number of completions that each reward has left unscored by an error.
    released_errors: BTreeMap<usize, usize>,
    /// The rewards that return null for their control, as one does that rejects repeated texts.
    unreliable_controls: BTreeSet<usize>,
    is_outage_reported: bool,
    rounds: BTreeMap<RoundId, HeldRound>,
    actions: Vec<Action>,
}

impl FailureTracker {
    pub fn new(policies: Vec<RetryPolicy>, max_outage: Duration) -> Self {
        Self {
            policies,
            max_outage,
            ..Self::default()
        }
    }

    pub fn policies(&self) -> &[RetryPolicy] {
        &self.policies
    }

    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Notes that a reward gave a score before the run was resumed.
    pub fn mark_working(&mut self, reward: usize) {
        self.working.insert(reward);
    }

    /// Lets the reward's next error be reported as a first one.
    pub fn report_next_error(&mut self, reward: usize) {
        self.reported.remove(&reward);
    }

    pub fn is_working(&self, reward: usize) -> bool {
        self.working.contains(&reward)
    }

    /// Whether a round is waiting for a reward that is down.
    pub fn is_down(&self) -> bool {
        self.is_outage_reported
    }

    /// Drops all held completions, because a rollback has closed their rounds.
    pub fn clear(&mut self) {
        self.rounds.clear();
    }

    /// Releases or holds completions of one round that were scored together.
    pub fn scored(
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

        let has_error = |reward: usize| {
            let mut values = completions.iter().filter_map(|one| one.rewards.get(reward));
            values.any(|value| value.is_error)
        };
        let is_doubtful = |reward: &usize| {
            has_error(*reward) || (self.is_working(*reward) && !scoring.contains(reward))
        };
        let doubtful_steps: BTreeSet<usize> =
            (0..self.policies.len()).filter(is_doubtful).collect();

        for completion in completions {
            self.report_first_errors(completion);
            let held = HeldCompletion {
                completion: completion.clone(),
                missing: self.missing_scores(completion, &doubtful_steps),
            };
            let id = completion.id();
            if held.missing.is_empty() {
                self.actions.push(Action::Release(held.completion));
                self.count_error(now, id.group.round(), None);
                continue;
            }

            let round = self.rounds.entry(id.group.round()).or_default();
            // A retry follows a successful check, so its error is no sign of an outage.
            let error = if progress.is_sampled && !round.confirmed.contains(&id) {
                held.errors().next()
            } else {
                None
            };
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

    /// Returns the rewards whose missing scores may be due to an outage. `doubtful_steps` has
    /// those for which that holds of the whole step.
    fn missing_scores(
        &self,
        completion: &Completion,
        doubtful_steps: &BTreeSet<usize>,
    ) -> Vec<usize> {
        let mut missing = Vec::new();
        for (reward, (policy, value)) in self.policies.iter().zip(&completion.rewards).enumerate() {
            if value.share.is_some() || value.is_inapplicable {
                continue;
            }
            // A program may also answer null because its service is down, which only a control can show.
            let is_doubtful = value.is_error || self.working.contains(&reward);
            let is_retried = match policy {
                RetryPolicy::Never => false,
                RetryPolicy::PerCompletion => value.value.is_none() && is_doubtful,
                RetryPolicy::PerStep => doubtful_steps.contains(&reward),
                RetryPolicy::Episodes => value.value.is_none() && value.is_error,
            };
            if is_retried {
                missing.push(reward);
            }
        }
        missing
    }

    /// Extends a round's series of errors, or ends it if `error` is `None`. If every call hangs until
    /// its timeout, a large round would otherwise take hours to reach its first check.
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
        // A round that is already waiting has a deadline of its own.
        let is_too_long = *count >= MIN_ERRORS_IN_OUTAGE && now - *since > self.max_outage;
        if is_too_long && round.down_since.is_none() {
            self.actions.push(Action::GiveUp(id, error, Cause::Down));
        }
    }

    /// Checks the rewards of each round that waits only for its held completions. `progress` returns
    /// `None` for a round that is over.
    pub fn advance(&mut self, now: Duration, progress: impl Fn(RoundId) -> Option<RoundProgress>) {
        self.rounds.retain(|id, _| progress(*id).is_some());
        for (id, round) in &mut self.rounds {
            let remaining = progress(*id).map_or(0, |round| round.total - round.done);
            let is_ready = !round.held.is_empty() && round.held.len() >= remaining;
            if !is_ready || round.is_checking || now < round.next_check {
                continue;
            }

            round.is_checking = true;
            let rewards = missing_rewards(round.held.values());
            self.actions.push(Action::CheckHealth(*id, rewards));
        }

        let is_down = self.rounds.values().any(|one| one.down_since.is_some());
        if self.is_outage_reported && !is_down {
            self.is_outage_reported = false;
            self.actions.push(Action::ReportRecovery);
        }
    }

    /// Takes the result of [`Action::CheckHealth`]. `total` is the number of samples in the round.
    pub fn health_checked(
        &mut self,
        now: Duration,
        id: RoundId,
        total: usize,
        result: Result<(), Failure>,
    ) {
        let Some(round) = self.rounds.get_mut(&id).filter(|round| round.is_checking) else {
            return;
        };
        round.is_checking = false;
        if let Err(failure) = result
            && !self.ignores_control(now, id, total, &failure)
        {
            return self.wait(now, id, failure, Cause::Down);
        }

        let Some((failure, cause)) = self.failure_beyond_controls(id, total) else {
            return self.release_or_retry(id);
        };
        if let Some(round) = self.rounds.get_mut(&id) {
            let held = std::mem::take(&mut round.held);
            self.retry(held.into_values().collect());
        }
        self.wait(now, id, failure, cause);
    }

    /// A reward that keeps state may return null for any text that it has seen. That can't be told
    /// from an outage, so it is waited for once. Later only rounds without any score wait for it.
    fn ignores_control(
        &mut self,
        now: Duration,
        id: RoundId,
        total: usize,
        failure: &Failure,
    ) -> bool {
        let round = &self.rounds[&id];
        let unscored = round.held.values().filter(|held| held.lacks_score());
        if failure.is_error || unscored.count() >= total {
            return false;
        }
        let outage = now - round.down_since.unwrap_or(now);
        if outage >= self.max_outage && self.unreliable_controls.insert(failure.reward) {
            self.is_outage_reported = false;
            let report = Action::ReportUnreliableControl(failure.clone());
            self.actions.push(report);
        }
        self.unreliable_controls.contains(&failure.reward)
    }

    /// Finds a reason to hold a round although no control has failed.
    fn failure_beyond_controls(&self, id: RoundId, total: usize) -> Option<(Failure, Cause)> {
        let held = &self.rounds[&id].held;
        let first_errors = held.values().filter_map(|one| one.errors().next());
        let has_episodes = self.has_episodes();
        // An evaluation trains nothing, so it may go without scores if a control has passed.
        let needs_score = id.purpose() == Purpose::Train || has_episodes;
        let has_no_score = needs_score && first_errors.count() >= total;

        let errors: Vec<Failure> = held.values().flat_map(HeldCompletion::errors).collect();
        if let Some(error) = errors.iter().find(|one| !self.is_working(one.reward)) {
            let own = errors.iter().filter(|other| other.reward == error.reward);
            let count = own.count() + self.released_errors.get(&error.reward).unwrap_or(&0);
            if has_no_score || count >= MIN_ERRORS_OF_BROKEN_REWARD {
                return Some((error.clone(), Cause::NeverScored));
            }
        }

        // If a step has one prompt, its row is the likely cause. Only a control can confirm that.
        let groups: BTreeSet<GroupId> = held.keys().map(|sample| sample.group).collect();
        if has_no_score && (groups.len() > 1 || has_episodes) {
            return Some((errors.first()?.clone(), Cause::WholeStep));
        }
        None
    }

    fn has_episodes(&self) -> bool {
        self.policies.contains(&RetryPolicy::Episodes)
    }

    /// Handles the held completions of a round whose rewards are up.
    fn release_or_retry(&mut self, id: RoundId) {
        let has_episodes = self.has_episodes();
        let Some(round) = self.rounds.get_mut(&id) else {
            return;
        };
        let was_down = round.down_since.take().is_some();
        round.error_streak = None;

        let mut retried = Vec::new();
        for (sample, held) in std::mem::take(&mut round.held) {
            let retries = round.retries.entry(sample).or_default();
            let is_confirmed = !round.confirmed.insert(sample) || *retries >= MAX_RETRIES;
            if is_confirmed || (has_episodes && !was_down) {
                for error in held.errors() {
                    *self.released_errors.entry(error.reward).or_default() += 1;
                }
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

    /// Schedules the next check of a round whose reward is down, or gives up.
    fn wait(&mut self, now: Duration, id: RoundId, failure: Failure, cause: Cause) {
        let Some(round) = self.rounds.get_mut(&id) else {
            return;
        };
        let outage = now - *round.down_since.get_or_insert(now);
        round.confirmed.clear();
        round.next_check = now + (outage / 4).clamp(MIN_PAUSE, MAX_PAUSE);

        if cause == Cause::NeverScored {
            if outage >= self.max_outage.min(WAIT_FOR_BROKEN_REWARD) {
                self.actions.push(Action::GiveUp(id, failure, cause));
            }
        } else if outage >= self.max_outage {
            self.actions.push(Action::GiveUp(id, failure, cause));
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
