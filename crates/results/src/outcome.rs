//! Finds what a completion contributes to an evaluation.

use tina_config::RunConfig;
use tina_reward::{Reward, RewardKind, UnscoredPolicy};

use crate::{Completion, RewardValue, suites::benchmark_score};

/// The metric with which a `python` reward says whether an answer is correct, as it does in verl.
pub const ACCURACY_METRIC: &str = "acc";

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

impl Outcome {
    pub fn from_completion(completion: &Completion, config: Option<&RunConfig>) -> Self {
        Self {
            is_correct: completion.correct,
            ..Self::from_rewards(&completion.rewards, config)
        }
    }

    /// The caller sets `is_correct`. Without a config, the first reward counts.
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

        let is_python = configured.is_some_and(|one| matches!(one.kind, RewardKind::Python(_)));
        let mut metrics = deciding.metrics.iter();
        let has_accuracy = is_python && metrics.any(|(name, _)| name == ACCURACY_METRIC);
        Self {
            reward: value.or(counts_as_zero.then_some(0.0)),
            is_unscored: deciding.value.is_none(),
            is_correct: false,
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
