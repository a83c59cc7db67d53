//! Adds up the rewards of a completion.

use tina_results::{Completion, RewardValue, outcome::is_correct, suites::benchmark_score};
use tina_reward::{Reward, UnscoredPolicy};

use super::Scorer;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RewardTotal {
    pub reward: f64,
    /// Whether every reward function with a nonzero weight could score the completion. An unscored
    /// completion is excluded from its group's advantages and from the loss.
    pub judged: bool,
    /// Whether the completion counts as correct in evaluations.
    pub correct: bool,
}

impl Scorer {
    /// Computes the weighted sum of the rewards. A pending group-level reward counts as 0. A reward
    /// without a value is handled as its `unscored` says, except that one with weight 0 never
    /// makes the completion unscored.
    pub fn total(&self, rewards: &[RewardValue]) -> RewardTotal {
        if let Some(score) = benchmark_score(rewards) {
            return RewardTotal {
                reward: score.value.unwrap_or(0.0),
                judged: score.value.is_some(),
                correct: is_correct(score, None),
            };
        }

        let mut sum = 0.0;
        let (mut has_value, mut has_omitted, mut is_skipped) = (false, false, false);
        for (rule, reward) in self.rules.iter().zip(rewards) {
            let Reward {
                weight, not_judged, ..
            } = rule.reward;
            if let Some(value) = reward.value {
                sum += weight * value;
            }
            if reward.value.is_some() || reward.share.is_some() {
                has_value = true;
            } else if !reward.is_inapplicable && weight != 0.0 {
                match not_judged {
                    UnscoredPolicy::Zero => has_value = true,
                    UnscoredPolicy::Omit => has_omitted = true,
                    UnscoredPolicy::Skip => is_skipped = true,
                }
            }
        }

        let deciding = RewardValue::correctness_reward(rewards, self.eval);
        RewardTotal {
            reward: sum,
            judged: !is_skipped && (has_value || !has_omitted),
            correct: deciding.is_some_and(|reward| {
                let mut rules = self.rules.iter();
                rules.any(|rule| rule.name == reward.name && is_correct(reward, Some(&rule.reward)))
            }),
        }
    }

    /// Updates a completion's `reward`, `judged` and `correct` fields from its individual rewards.
    pub(super) fn set_total(&self, completion: &mut Completion) {
        let total = self.total(&completion.rewards);
        completion.reward = total.reward;
        completion.judged = total.judged;
        completion.correct = total.correct;
    }
}
