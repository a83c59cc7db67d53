//! By which value the completions of a group are compared, and whether they differ in it.

use std::sync::Arc;

use tina_config::{RewardAggregation, RunConfig};

use crate::Completion;

/// Added to the standard deviation, so that a group of nearly equal rewards doesn't explode.
const STD_EPSILON: f64 = 1e-4;

/// If rewards cancel out, this share of them may be left over, from rounding and [`STD_EPSILON`].
const LEFT_OVER: f64 = 1e-3;

/// By which value the completions of a group are compared (`algorithm.multi_objective_aggregation`).
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Comparison {
    /// By the weighted sum of the rewards.
    #[default]
    Sum,
    /// By `sum of weight * (reward - mean) / (std + 1e-4)`, with the mean and the unbiased standard deviation
    /// of each reward over the group (GDPO, arXiv 2601.05242, section 3.1). It has the weights in the order
    /// of the config.
    ///
    /// The learner then divides by the standard deviation over the batch (`advantage = "whitened"`).
    EachReward(Arc<[f64]>),
}

impl Comparison {
    pub fn new(config: &RunConfig) -> Self {
        match config.algorithm.multi_objective_aggregation {
            RewardAggregation::SumThenNormalize => Self::Sum,
            RewardAggregation::NormalizeThenSum => {
                Self::EachReward(config.reward.iter().map(|reward| reward.weight).collect())
            }
        }
    }

    /// The value of each completion of a group. `None` means that it could not be judged.
    pub fn values(&self, group: &[Arc<Completion>]) -> Vec<Option<f64>> {
        let values: Vec<f64> = match self {
            Self::Sum => group.iter().map(|one| one.reward).collect(),
            Self::EachReward(weights) => {
                let weighted = weights.iter().enumerate().map(|(at, weight)| {
                    let all = normalised(at, group).into_iter();
                    all.map(|value| weight * value).collect()
                });
                let rewards: Vec<Vec<f64>> = weighted.collect();
                let sum = |at| {
                    let parts = rewards.iter().map(|reward| reward[at]);
                    let sum: f64 = parts.clone().sum();
                    let is_left_over = sum.abs() <= LEFT_OVER * parts.map(f64::abs).sum::<f64>();
                    if is_left_over { 0.0 } else { sum }
                };
                (0..group.len()).map(sum).collect()
            }
        };
        let pairs = group.iter().zip(values);
        pairs
            .map(|(one, value)| one.judged.then_some(value))
            .collect()
    }

    /// Whether two judged completions of a group differ. Otherwise there is nothing to learn from it.
    pub fn differ(&self, group: &[Arc<Completion>]) -> bool {
        let values: Vec<f64> = self.values(group).into_iter().flatten().collect();
        values.windows(2).any(|pair| pair[0] != pair[1])
    }
}

/// The reward at this place of the config for each completion, relative to the judged ones.
fn normalised(at: usize, group: &[Arc<Completion>]) -> Vec<f64> {
    // A reward without a value counts as 0, or the completion isn't judged.
    let value = |one: &Arc<Completion>| {
        let reward = one.rewards.get(at);
        reward.and_then(|reward| reward.value).unwrap_or(0.0)
    };
    let judged = group.iter().filter(|one| one.judged);
    let values: Vec<f64> = judged.map(value).collect();
    // The mean of equal rewards may differ from them by a rounding error.
    if values.iter().all(|other| *other == values[0]) {
        return vec![0.0; group.len()];
    }
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    let divisor = (squares / (count - 1.0)).sqrt() + STD_EPSILON;
    group
        .iter()
        .map(|one| (value(one) - mean) / divisor)
        .collect()
}

#[cfg(test)]
mod tests {
    use tina_proto::v1;

    use super::*;
    use crate::RewardValue;

    /// Completions with these rewards. Those without a first reward could not be judged.
    fn group<const N: usize>(rewards: &[[Option<f64>; N]]) -> Vec<Arc<Completion>> {
        let completion = |rewards: &[Option<f64>; N]| {
            let wire = v1::Completion {
                finish_reason: v1::FinishReason::Stop.into(),
                episode: Some(v1::Episode::default()),
                ..v1::Completion::default()
            };
            let mut one = Completion::new(wire).unwrap();
            let value = |value: &Option<f64>| RewardValue {
                name: "r".into(),
                value: *value,
                ..RewardValue::default()
            };
            one.rewards = rewards.iter().map(value).collect();
            one.judged = rewards[0].is_some();
            one.reward = rewards.iter().flatten().sum();
            Arc::new(one)
        };
        rewards.iter().map(completion).collect()
    }

    fn each(weights: &[f64]) -> Comparison {
        Comparison::EachReward(weights.into())
    }

    #[test]
    fn a_large_reward_does_not_drown_a_small_one() {
        let group = group(&[
            [Some(1.0), Some(0.0)],
            [Some(0.0), Some(0.0)],
            [Some(0.0), Some(100.0)],
            [Some(1.0), Some(100.0)],
            [None, Some(7.0)],
        ]);
        // Two rewards of four: mean 1/2 and 50, squares 4 * 1/4 and 4 * 2500, std sqrt(1/3) and 100 sqrt(1/3).
        let std = (1.0f64 / 3.0).sqrt();
        let (small, large) = (0.5 / (std + 1e-4), 50.0 / (100.0 * std + 1e-4));
        let found = each(&[1.0, 2.0]).values(&group);
        let expected = [
            small - 2.0 * large,
            -small - 2.0 * large,
            -small + 2.0 * large,
            small + 2.0 * large,
        ];
        for (found, expected) in found.iter().zip(expected) {
            assert!((found.unwrap() - expected).abs() < 1e-12, "{found:?}");
        }
        assert_eq!(found[4], None);
        let sums = Comparison::Sum.values(&group);
        assert_eq!(sums, [Some(1.0), Some(0.0), Some(100.0), Some(101.0), None]);
    }

    #[test]
    fn completions_with_equal_sums_may_differ() {
        let three = group(&[
            [Some(1.0), Some(0.0), Some(1.0)],
            [Some(0.0), Some(2.0), Some(0.0)],
            [Some(1.0), Some(1.0), Some(0.0)],
        ]);
        assert!(!Comparison::Sum.differ(&three));
        assert!(each(&[1.0, 1.0, 1.0]).differ(&three));
        // Two rewards that want the opposite cancel out, unless one has more weight.
        let two = group(&[
            [Some(0.1), Some(0.9)],
            [Some(0.7), Some(0.3)],
            [Some(0.2), Some(0.8)],
        ]);
        assert!(!each(&[1.0, 1.0]).differ(&two));
        assert!(each(&[1.0, 2.0]).differ(&two));
    }

    #[test]
    fn equal_unweighted_and_missing_rewards_change_nothing() {
        let equal = group(&[[Some(0.1), Some(5.0)]; 3]);
        assert_eq!(each(&[1.0, 1.0]).values(&equal), [Some(0.0); 3]);
        let logged = group(&[[Some(0.1), Some(5.0)], [Some(0.1), Some(6.0)]]);
        assert!(!each(&[1.0, 0.0]).differ(&logged));
        assert!(each(&[0.0, 1.0]).differ(&logged));
        // `not_judged = "zero"`: the second reward has no value, and counts as 0.
        let zero = group(&[[Some(0.1), None], [Some(0.1), Some(6.0)]]);
        assert!(each(&[1.0, 1.0]).differ(&zero));
        let alone = group(&[[Some(0.1)], [None]]);
        assert_eq!(each(&[1.0]).values(&alone), [Some(0.0), None]);
        assert!(!each(&[1.0]).differ(&alone));
    }
}
