//! Adds up the rewards of a completion.

use tina_results::{
    Completion, RewardValue,
    outcome::{Outcome, WeightedSum},
    suites::benchmark_score,
};

use super::Scorer;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RewardTotal {
    pub reward: f64,
    /// Whether every reward function with a nonzero weight could score the completion. An unscored
    /// completion is excluded from its group's advantages and from the loss.
    pub is_scored: bool,
    /// Whether the completion counts as correct in evaluations.
    pub correct: bool,
}

impl Scorer {
    pub fn total(&self, rewards: &[RewardValue]) -> RewardTotal {
        let correct = self.outcome(rewards).is_correct;
        if let Some(score) = benchmark_score(rewards) {
            return RewardTotal {
                reward: score.value.unwrap_or(0.0),
                is_scored: score.value.is_some(),
                correct,
            };
        }

        let sum = WeightedSum::new(self.config.reward.iter().zip(rewards));
        RewardTotal {
            reward: sum.value,
            is_scored: sum.is_scored,
            correct,
        }
    }

    pub fn outcome(&self, rewards: &[RewardValue]) -> Outcome {
        Outcome::from_rewards(rewards, Some(&self.config))
    }

    /// Updates a completion's `reward`, `is_scored` and `correct` fields from its individual rewards.
    pub(super) fn set_total(&self, completion: &mut Completion) {
        let total = self.total(&completion.rewards);
        completion.reward = total.reward;
        completion.is_scored = total.is_scored;
        completion.correct = total.correct;
    }
}
