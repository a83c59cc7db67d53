//! Defines when a completion is correct, and what it contributes to an evaluation. Scoring stores
//! [`is_correct`] in [`Completion::correct`], which metrics, evaluations, advice and exploration read.

use tina_config::RunConfig;
use tina_reward::{Reward, RewardKind, UnscoredPolicy};

use crate::{Completion, RewardValue, suites::benchmark_score};

/// The metric with which a `python` reward says whether an answer is correct, as it does in verl.
pub(crate) const ACCURACY_METRIC: &str = "acc";

/// The result of `eval.reward` for one completion.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outcome {
    /// Higher is better, so the value of a penalty is negated.
    /// An unscored completion has no reward, unless the config says `unscored = "zero"`.
    pub reward: Option<f64>,
    pub is_unscored: bool,
    pub is_correct: bool,
    /// Whether the reward itself says what is correct. Otherwise a value of at least 1 is taken to.
    pub states_correctness: bool,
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
        let counts_as_zero = configured.is_some_and(|one| one.not_judged == UnscoredPolicy::Zero);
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
    let preferred = match config.and_then(|config| config.eval.reward.as_deref()) {
        Some(name) => rewards.iter().position(|reward| &*reward.name == name)?,
        None => 0,
    };
    RewardValue::correctness_reward(rewards, preferred)
}
