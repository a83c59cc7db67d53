//! Defines when a completion is correct, and what it contributes to an evaluation. Scoring stores
//! [`is_correct`] in [`Completion::correct`], which metrics, evaluations, advice and exploration read.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_reward::{Reward, RewardKind, UnscoredPolicy};

use crate::{Completion, RewardValue, suites::benchmark_score};

/// The metric with which a `python` reward says whether an answer is correct, as it does in verl.
pub(crate) const ACCURACY_METRIC: &str = "acc";

/// The result of `eval.reward` for one completion, or that of all rewards if several could mean correctness.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outcome {
    /// Higher is better, so the value of a penalty is negated.
    /// An unscored completion has no reward, unless the config says `unscored = "zero"`.
    pub reward: Option<f64>,
    pub is_unscored: bool,
    pub is_correct: bool,
    /// Whether the reward itself says what is correct. Otherwise a value of at least 1 is taken to.
    pub states_correctness: bool,
    /// Whether `reward` is the weighted sum, of which no value means that the completion is correct.
    pub is_sum: bool,
}

/// Whether the reward that decides on a completion calls it correct. `configured` is that reward's
/// config, which an environment and a benchmark's verifier lack.
pub fn is_correct(deciding: &RewardValue, configured: Option<&Reward>) -> bool {
    stated_accuracy(deciding, configured).or(deciding.value) >= Some(1.0)
}

fn stated_accuracy(reward: &RewardValue, configured: Option<&Reward>) -> Option<f64> {
    if !matches!(configured?.kind, RewardKind::Python(_)) {
        return None;
    }
    let mut metrics = reward.metrics.iter();
    let (_, accuracy) = metrics.find(|(name, _)| name == ACCURACY_METRIC)?;
    Some(*accuracy)
}

impl Outcome {
    /// The completion keeps the correctness that it was scored with, because its config may be unknown.
    pub fn from_completion(completion: &Completion, config: Option<&RunConfig>) -> Self {
        Self {
            is_correct: completion.correct,
            ..Self::from_rewards(&completion.rewards, config)
        }
    }

    /// Without a config, the first reward counts.
    pub fn from_rewards(rewards: &[RewardValue], config: Option<&RunConfig>) -> Self {
        if let Some(config) = config
            && config.has_rival_rewards()
            && benchmark_score(rewards).is_none()
        {
            return Self::from_sum(rewards, config);
        }
        let Some(deciding) = deciding_reward(rewards, config) else {
            // `eval.reward` may name a metric that only some episodes return.
            let is_unscored = rewards.first().is_some_and(|first| first.value.is_none());
            return Self {
                reward: (!is_unscored).then_some(0.0),
                is_unscored,
                ..Self::default()
            };
        };

        let mut configured = config.iter().flat_map(|config| &config.reward);
        let configured = configured.find(|reward| reward.name == *deciding.name);
        let counts_as_zero = configured.is_some_and(|one| one.unscored == UnscoredPolicy::Zero);
        let verifies = configured.is_some_and(|one| one.kind.rule().measures_accuracy());
        let mut value = deciding.value;
        if configured.is_some_and(is_penalty) {
            // Unlike a negation, this never gives -0.
            value = value.map(|value| 0.0 - value);
        }

        let has_accuracy = stated_accuracy(deciding, configured).is_some();
        Self {
            reward: value.or(counts_as_zero.then_some(0.0)),
            is_unscored: deciding.value.is_none(),
            is_correct: is_correct(deciding, configured),
            states_correctness: verifies || has_accuracy || benchmark_score(rewards).is_some(),
            is_sum: false,
        }
    }

    /// Functions that return `acc` still say what is correct.
    fn from_sum(rewards: &[RewardValue], config: &RunConfig) -> Self {
        let accuracy = lowest_accuracy(rewards, config);

        // A rank within a group says nothing about the policy.
        let pairs = config.reward.iter().zip(rewards);
        let absolute = pairs.filter(|(reward, _)| !reward.kind.rule().is_relative());
        let sum = WeightedSum::new(absolute);
        Self {
            reward: sum.is_scored.then_some(sum.value),
            is_unscored: !sum.is_scored,
            is_correct: accuracy >= Some(1.0),
            states_correctness: accuracy.is_some(),
            is_sum: true,
        }
    }

    /// Whether `is_correct` means anything.
    pub fn has_correctness(&self) -> bool {
        !self.is_sum || self.states_correctness
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WeightedSum {
    pub value: f64,
    /// Whether every reward with a nonzero weight could score the completion.
    pub is_scored: bool,
}

impl WeightedSum {
    /// A pending group-level reward counts as 0. A reward without a value is handled as its `unscored`
    /// says, except that one with weight 0 never makes the completion unscored.
    pub fn new<'a>(rewards: impl Iterator<Item = (&'a Reward, &'a RewardValue)>) -> Self {
        let mut sum = 0.0;
        let (mut has_value, mut has_omitted, mut is_skipped) = (false, false, false);
        for (configured, reward) in rewards {
            if let Some(value) = reward.value {
                sum += configured.weight * value;
            }
            if reward.value.is_some() || reward.share.is_some() {
                has_value = true;
            } else if !reward.is_inapplicable && configured.weight != 0.0 {
                match configured.unscored {
                    UnscoredPolicy::Zero => has_value = true,
                    UnscoredPolicy::Omit => has_omitted = true,
                    UnscoredPolicy::Skip => is_skipped = true,
                }
            }
        }
        Self {
            value: sum,
            is_scored: !is_skipped && (has_value || !has_omitted),
        }
    }
}

/// Whether training lowers this reward. A verifier measures accuracy whatever its weight.
pub fn is_penalty(reward: &Reward) -> bool {
    reward.weight < 0.0 && !reward.kind.rule().measures_accuracy()
}

/// Returns the value of `eval.reward`, or that of the reward that replaces it for this example.
pub fn deciding_reward<'a>(
    rewards: &'a [RewardValue],
    config: Option<&RunConfig>,
) -> Option<&'a RewardValue> {
    if let Some(score) = benchmark_score(rewards) {
        return Some(score);
    }
    let Some(config) = config else {
        return rewards.iter().find(|reward| !reward.is_inapplicable);
    };
    let applicable = |name: &str| {
        let mut rewards = rewards.iter();
        rewards.find(|reward| *reward.name == *name && !reward.is_inapplicable)
    };
    if config.has_environment() {
        return applicable(config.eval.reward.as_deref()?);
    }

    // Of several that could decide, the strictest does.
    let deciding = config.deciding_rewards(|reward| applicable(&reward.name).is_some());
    let values = deciding
        .into_iter()
        .filter_map(|reward| Some((applicable(&reward.name)?, reward)));
    let (value, _) = values.min_by_key(|(value, reward)| is_correct(value, Some(reward)))?;
    Some(value)
}

/// Returns how well each completion does the task, or `None` for an unscored one. That is 1 or 0 if
/// `eval.reward` says what is correct, and otherwise that reward's value.
pub fn task_scores(config: &RunConfig, group: &[Arc<Completion>]) -> Vec<Option<f64>> {
    let goes_by_correctness = goes_by_correctness(config, group);

    let mut scores = Vec::with_capacity(group.len());
    for completion in group {
        let outcome = Outcome::from_completion(completion, Some(config));
        scores.push(match outcome.reward {
            _ if !completion.is_scored => None,
            None => None,
            Some(_) if goes_by_correctness => Some(f64::from(outcome.is_correct)),
            // The journal's JSON may change the last bit of an f64, which a resumed run must not notice.
            Some(value) => Some((value as f32).clamp(f32::MIN, f32::MAX).into()),
        });
    }
    scores
}

/// Works like [`task_scores`], but a fractional `acc` counts with its value, as in verl's dynamic sampling.
pub(crate) fn resampling_scores(config: &RunConfig, group: &[Arc<Completion>]) -> Vec<Option<f64>> {
    let mut scores = task_scores(config, group);
    for (score, completion) in scores.iter_mut().zip(group) {
        if score.is_some()
            && let Some(accuracy) = deciding_accuracy(&completion.rewards, config)
        {
            *score = Some((accuracy as f32).into());
        }
    }
    scores
}

/// Returns the `acc` that decides whether a completion is correct, if a function has returned one.
fn deciding_accuracy(rewards: &[RewardValue], config: &RunConfig) -> Option<f64> {
    if config.has_rival_rewards() {
        return lowest_accuracy(rewards, config);
    }
    let deciding = deciding_reward(rewards, Some(config))?;
    let configured = config
        .reward
        .iter()
        .find(|reward| reward.name == *deciding.name);
    stated_accuracy(deciding, configured)
}

fn lowest_accuracy(rewards: &[RewardValue], config: &RunConfig) -> Option<f64> {
    let pairs = config.reward.iter().zip(rewards);
    let stated = pairs.filter_map(|(reward, value)| stated_accuracy(value, Some(reward)));
    stated.reduce(f64::min)
}

/// A function may omit `acc` for a malformed completion, but a group's scores need one scale.
pub fn goes_by_correctness(config: &RunConfig, group: &[Arc<Completion>]) -> bool {
    let states_correctness = group
        .iter()
        .any(|one| Outcome::from_completion(one, Some(config)).states_correctness);
    states_correctness && !has_task_metric(config, group)
}

/// A metric such as chrF is the task's goal and no partial credit. Good completions rarely reach 1.
fn has_task_metric(config: &RunConfig, group: &[Arc<Completion>]) -> bool {
    let mut completions = group.iter();
    let Some(deciding) = completions.find_map(|one| deciding_reward(&one.rewards, Some(config)))
    else {
        return false;
    };
    let mut rewards = config.reward.iter();
    rewards.any(|one| one.name == *deciding.name && matches!(one.kind, RewardKind::Metric(_)))
}
