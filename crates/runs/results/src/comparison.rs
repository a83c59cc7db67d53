//! Aggregates multiple rewards into the value from which group-relative advantages are computed,
//! and detects zero-advantage groups.

use std::sync::Arc;

use tina_config::{ResampleOn, RewardAggregation, RunConfig};
use tina_reward::UnscoredPolicy;

use crate::{Completion, outcome::resampling_scores, statistics::mean};

/// Added to the standard deviation to avoid dividing by almost zero when a group's rewards are
/// nearly equal.
const STD_EPSILON: f64 = 1e-4;

/// A sum of normalized rewards is treated as 0 if it is smaller than this fraction of the magnitude
/// of its terms. Rewards that cancel out leave a small residue because of rounding and
/// [`STD_EPSILON`].
const CANCELLATION_TOLERANCE: f64 = 1e-3;

/// How a completion's rewards are aggregated for comparison within its group
/// (`algorithm.multi_objective_aggregation`).
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Comparison {
    /// Uses the weighted sum of the rewards.
    #[default]
    Sum,
    /// Uses `sum of weight * (reward - mean) / (std + 1e-4)`, with each reward's mean and unbiased
    /// standard deviation over the group (GDPO, arXiv 2601.05242, section 3.1). The field holds the
    /// rewards in config order.
    ///
    /// The learner then divides by the standard deviation over the batch (`advantage = "whitened"`).
    EachReward(Arc<[NormalizedReward]>),
    /// DAPO's filter: completions that are all correct or all incorrect count as equal, whatever their
    /// rewards for the length or the format. Dynamic sampling replaces such a group, and the last
    /// replacement gets no advantages. Other groups are compared by the config's aggregation.
    UnlessEquallyCorrect(Arc<RunConfig>),
}

/// The settings of a reward that is normalized separately.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NormalizedReward {
    pub weight: f64,
    /// Whether a missing value is left out of the mean and the standard deviation. Otherwise it
    /// counts as 0.
    pub omits_missing: bool,
}

impl Comparison {
    pub fn new(config: &RunConfig) -> Self {
        let algorithm = &config.algorithm;
        if algorithm.max_resamples > 0 && algorithm.resample_on == ResampleOn::Accuracy {
            return Self::UnlessEquallyCorrect(Arc::new(config.clone()));
        }
        Self::from_aggregation(config)
    }

    fn from_aggregation(config: &RunConfig) -> Self {
        match config.algorithm.multi_objective_aggregation {
            RewardAggregation::SumThenNormalize => Self::Sum,
            RewardAggregation::NormalizeThenSum => {
                let rewards = config.reward.iter().map(|reward| NormalizedReward {
                    weight: reward.weight,
                    omits_missing: reward.unscored == UnscoredPolicy::Omit,
                });
                Self::EachReward(rewards.collect())
            }
        }
    }

    /// Returns the aggregated reward of each completion in a group, or `None` for an unscored
    /// completion.
    pub fn values(&self, group: &[Arc<Completion>]) -> Vec<Option<f64>> {
        let values: Vec<f64> = match self {
            Self::Sum => group.iter().map(|one| one.reward).collect(),
            Self::UnlessEquallyCorrect(config) => return filtered_values(config, group),
            Self::EachReward(rewards) => {
                let weighted = rewards.iter().enumerate().map(|(at, reward)| {
                    let all = normalised(at, reward.omits_missing, group).into_iter();
                    all.map(|value| reward.weight * value).collect()
                });
                let rewards: Vec<Vec<f64>> = weighted.collect();
                let sum = |at| {
                    let parts = rewards.iter().map(|reward| reward[at]);
                    let sum: f64 = parts.clone().sum();
                    let is_left_over =
                        sum.abs() <= CANCELLATION_TOLERANCE * parts.map(f64::abs).sum::<f64>();
                    if is_left_over { 0.0 } else { sum }
                };
                (0..group.len()).map(sum).collect()
            }
        };
        let pairs = group.iter().zip(values);
        pairs
            .map(|(one, value)| one.is_scored.then_some(value))
            .collect()
    }

    /// Whether any two scored completions of a group differ in reward. If none do, the group has
    /// zero advantage.
    pub fn has_nonzero_advantage(&self, group: &[Arc<Completion>]) -> bool {
        let values: Vec<f64> = self.values(group).into_iter().flatten().collect();
        values
            .array_windows()
            .any(|[before, after]| before != after)
    }
}

fn filtered_values(config: &RunConfig, group: &[Arc<Completion>]) -> Vec<Option<f64>> {
    let mut values = Comparison::from_aggregation(config).values(group);
    let scores = Vec::from_iter(resampling_scores(config, group).into_iter().flatten());
    // If `eval.reward` has scored no completion, nothing says that they are equally correct.
    if !scores.is_empty() && scores.iter().all(|score| *score == scores[0]) {
        let center = mean(values.iter().copied().flatten());
        for value in values.iter_mut().flatten() {
            *value = center;
        }
    }
    values
}

/// Normalizes reward number `at` of each completion by its mean and standard deviation over the
/// scored completions.
fn normalised(at: usize, omits_missing: bool, group: &[Arc<Completion>]) -> Vec<f64> {
    let missing = (!omits_missing).then_some(0.0);
    let value = |one: &Arc<Completion>| {
        let reward = one.rewards.get(at);
        reward.and_then(|reward| reward.value).or(missing)
    };
    let scored = group.iter().filter(|one| one.is_scored);
    let values: Vec<f64> = scored.filter_map(value).collect();
    // Handle equal rewards separately, because their computed mean may differ from them by a
    // rounding error.
    if values.iter().all(|other| *other == values[0]) {
        return vec![0.0; group.len()];
    }
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    let divisor = (squares / (count - 1.0)).sqrt() + STD_EPSILON;
    group
        .iter()
        .map(|one| value(one).map_or(0.0, |value| (value - mean) / divisor))
        .collect()
}

#[cfg(test)]
mod tests {
    use tina_proto::v1;

    use super::*;
    use crate::RewardValue;

    /// Creates one completion for each array of rewards. A completion is unscored if its first
    /// reward is `None`.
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
            one.is_scored = rewards[0].is_some();
            one.reward = rewards.iter().flatten().sum();
            Arc::new(one)
        };
        rewards.iter().map(completion).collect()
    }

    fn each(weights: &[f64]) -> Comparison {
        let rewards = weights.iter().map(|&weight| NormalizedReward {
            weight,
            omits_missing: false,
        });
        Comparison::EachReward(rewards.collect())
    }

    #[test]
    fn an_omitted_reward_is_left_out_of_the_mean() {
        let omitting = NormalizedReward {
            weight: 1.0,
            omits_missing: true,
        };
        let group = group(&[
            [Some(1.0), Some(2.0)],
            [Some(1.0), None],
            [Some(1.0), Some(4.0)],
        ]);
        let distance = 1.0 / (2f64.sqrt() + 1e-4);
        assert_eq!(
            Comparison::EachReward([omitting; 2].into()).values(&group),
            [Some(-distance), Some(0.0), Some(distance)]
        );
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
        // Over the four scored completions, the rewards have means 1/2 and 50, sums of squares 4 *
        // 1/4 and 4 * 2500, and standard deviations sqrt(1/3) and 100 sqrt(1/3).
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
        assert!(!Comparison::Sum.has_nonzero_advantage(&three));
        assert!(each(&[1.0, 1.0, 1.0]).has_nonzero_advantage(&three));
        // Two perfectly anticorrelated rewards cancel out, unless one has more weight.
        let two = group(&[
            [Some(0.1), Some(0.9)],
            [Some(0.7), Some(0.3)],
            [Some(0.2), Some(0.8)],
        ]);
        assert!(!each(&[1.0, 1.0]).has_nonzero_advantage(&two));
        assert!(each(&[1.0, 2.0]).has_nonzero_advantage(&two));
    }

    #[test]
    fn equal_unweighted_and_missing_rewards_change_nothing() {
        let equal = group(&[[Some(0.1), Some(5.0)]; 3]);
        assert_eq!(each(&[1.0, 1.0]).values(&equal), [Some(0.0); 3]);
        let logged = group(&[[Some(0.1), Some(5.0)], [Some(0.1), Some(6.0)]]);
        assert!(!each(&[1.0, 0.0]).has_nonzero_advantage(&logged));
        assert!(each(&[0.0, 1.0]).has_nonzero_advantage(&logged));
        // With `unscored = "zero"`, the missing second reward counts as 0.
        let zero = group(&[[Some(0.1), None], [Some(0.1), Some(6.0)]]);
        assert!(each(&[1.0, 1.0]).has_nonzero_advantage(&zero));
        let alone = group(&[[Some(0.1)], [None]]);
        assert_eq!(each(&[1.0]).values(&alone), [Some(0.0), None]);
        assert!(!each(&[1.0]).has_nonzero_advantage(&alone));
    }

    #[test]
    fn dynamic_sampling_drops_a_group_only_if_its_accuracies_are_equal() {
        let text = "run.name = 'r'\nmodel.source = 'hf:a/b'\nalgorithm.max_resamples = 1\n\
                    reward = [{kind = 'python', name = 'r', path = 'a.py'}]";
        let comparison = Comparison::new(&RunConfig::from_toml(text).unwrap());
        let is_kept = |accuracies: [f64; 2]| {
            let mut group = group(&[[Some(0.1)], [Some(0.9)]]);
            for (completion, accuracy) in group.iter_mut().zip(accuracies) {
                let completion = Arc::get_mut(completion).unwrap();
                completion.rewards[0].metrics = vec![("acc".into(), accuracy)];
                completion.correct = accuracy >= 1.0;
            }
            comparison.has_nonzero_advantage(&group)
        };

        assert!(is_kept([0.3, 0.7]) && is_kept([0.0, 0.5]) && is_kept([0.0, 1.0]));
        assert!(!is_kept([0.3, 0.3]) && !is_kept([0.0, 0.0]) && !is_kept([1.0, 1.0]));
    }
}
