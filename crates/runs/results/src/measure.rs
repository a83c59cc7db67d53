//! The one figure by which a run's evaluations are compared: the accuracy if the reward is only ever
//! 0 or 1, and otherwise the mean reward. A sum of rewards is always read as a mean.
//!
//! Two properties hold by construction, and `crates/runs/records/src/properties.rs` tests them:
//!
//! - An evaluation that is better on some example and worse on none never loses, because means are
//!   compared and not the bounds of their intervals.
//! - Shifting or scaling a graded reward changes no choice, because no rule has a constant in the
//!   reward's unit. In particular, an unscored completion counts as the lowest reward of all compared
//!   evaluations. Leaving it out would favour a policy whose bad completions make the reward fail.

use serde::{Serialize, Serializer};
use tina_metrics::StepRecord;
use tina_proto::v1::{EvalRecord, MeanReward, RewardRange};

use crate::{
    advice::notes::percent,
    outcome::Outcome,
    statistics::{self, Estimate},
    summary::{accuracy_of, comparable},
};

/// Means that differ by less than this fraction of the largest reward differ only by rounding.
pub(crate) const RELATIVE_ROUNDING_ERROR: f64 = 1e-12;

/// Larger rewards are shown with an exponent.
const MAX_PLAIN_REWARD: f64 = 1e15;

/// What the rewards of a run look like, which decides how its evaluations are read. In JSON it is
/// `"accuracy"` or `"reward"`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Measure(RewardRange);

impl Measure {
    /// Returns the measure of a run's evaluations since their settings or their reward last changed.
    /// If there are none yet, it is that of the earlier ones.
    pub fn for_run(evals: &[EvalRecord]) -> Self {
        Self::from_evals(current(evals))
    }

    /// Returns the measure under which all these evaluations can be compared, such as those of a sweep.
    pub fn from_evals<'a>(evals: impl IntoIterator<Item = &'a EvalRecord>) -> Self {
        let ranges = evals.into_iter().filter_map(|eval| eval.reward_range);
        ranges.map(Self).fold(Self::default(), Self::merge)
    }

    /// Returns the measure of the training steps up to this one, since the settings last changed.
    pub fn from_step(step: &StepRecord) -> Self {
        Self(step.reward_range.unwrap_or_default())
    }

    pub fn from_outcomes<'a>(outcomes: impl IntoIterator<Item = &'a Outcome>) -> Self {
        let ranges = outcomes.into_iter().map(|outcome| RewardRange {
            graded: outcome.is_sum || outcome.reward.is_some_and(is_graded_value),
            lowest: outcome.reward,
            highest: outcome.reward,
            lowest_correct: outcome.is_correct.then_some(outcome.reward).flatten(),
            states_correctness: outcome.states_correctness,
        });
        ranges.map(Self).fold(Self::default(), Self::merge)
    }

    /// Returns the measure of the evaluations of both.
    #[must_use]
    pub fn merge(self, Self(other): Self) -> Self {
        let Self(own) = self;
        let lower = |a: Option<f64>, b| a.into_iter().chain(b).reduce(f64::min);
        let higher = |a: Option<f64>, b| a.into_iter().chain(b).reduce(f64::max);
        Self(RewardRange {
            graded: own.graded || other.graded,
            lowest: lower(own.lowest, other.lowest),
            highest: higher(own.highest, other.highest),
            lowest_correct: lower(own.lowest_correct, other.lowest_correct),
            states_correctness: own.states_correctness || other.states_correctness,
        })
    }

    pub fn range(self) -> RewardRange {
        self.0
    }

    /// Whether the measure is the mean reward, and not the accuracy.
    pub fn is_graded(self) -> bool {
        self.0.graded
    }

    /// Whether the accuracy is worth showing. If a graded reward doesn't say what is correct, the
    /// threshold of 1 must separate its highest value from all others. On a scale from 1 to 10 or
    /// from -1 to 0, it doesn't.
    pub fn has_accuracy(self) -> bool {
        let range = self.0;
        let separates =
            range.lowest_correct >= range.highest && range.lowest < range.lowest_correct;
        !range.graded || range.states_correctness || separates
    }

    /// Returns the reward that an unscored completion counts as.
    pub fn floor(self) -> f64 {
        self.0.lowest.unwrap_or(0.0)
    }

    /// Returns the distance from the worst to the best score of a completion.
    pub fn span(self) -> f64 {
        if !self.is_graded() {
            return 1.0;
        }
        self.0.highest.unwrap_or(0.0) - self.floor()
    }

    /// Scores that are closer than this are equal.
    pub fn rounding_error(self) -> f64 {
        let largest = self.floor().abs().max((self.floor() + self.span()).abs());
        RELATIVE_ROUNDING_ERROR * largest
    }

    pub fn is_below(self, score: f64, other: f64) -> bool {
        score < other - self.rounding_error()
    }

    /// Returns an evaluation's result.
    pub fn estimate(self, eval: &EvalRecord) -> Estimate {
        if !self.is_graded() {
            return accuracy_of(eval);
        }
        let own = eval.own_reward.unwrap_or_default();
        let range = eval.reward_range.unwrap_or_default();

        // A lower floor moves the unscored completions. That shifts the mean, and adds at most the
        // standard error of the move to that of the mean.
        let (share, drop) = (eval.unscored_share, Self(range).floor() - self.floor());
        let degrees_of_freedom = f64::from(eval.problems.max(2) - 1);
        let spread = (share * (1.0 - share) / degrees_of_freedom).sqrt();
        let margin = statistics::Z * drop.abs() * spread;
        Estimate {
            mean: own.mean - share * drop,
            low: own.low - share * drop - margin,
            high: own.high - share * drop + margin,
        }
    }

    /// Returns the score of an example, which is the mean over its completions.
    pub fn score(self, outcomes: &[Outcome]) -> f64 {
        let score = |outcome: &Outcome| {
            if self.is_graded() {
                outcome.reward.unwrap_or(self.floor())
            } else {
                f64::from(outcome.is_correct)
            }
        };
        outcomes.iter().map(score).sum::<f64>() / outcomes.len().max(1) as f64
    }

    /// Returns the mean reward over examples, each with the outcomes of its completions.
    pub fn mean_reward(self, examples: &[Vec<Outcome>]) -> Estimate {
        statistics::mean_reward(&self.example_rewards(examples))
    }

    /// Returns the paired difference of the mean rewards on the same examples.
    pub fn reward_difference(self, new: &[Vec<Outcome>], old: &[Vec<Outcome>]) -> Option<Estimate> {
        let [new, old] = [new, old].map(|examples| self.example_rewards(examples));
        statistics::reward_difference(&new, &old, self.rounding_error())
    }

    fn example_rewards(self, examples: &[Vec<Outcome>]) -> Vec<f64> {
        let graded = self.into_graded();
        examples.iter().map(|one| graded.score(one)).collect()
    }

    /// Makes the measure the mean reward, for a reward that is known to be graded from elsewhere.
    #[must_use]
    pub fn into_graded(self) -> Self {
        Self(RewardRange {
            graded: true,
            ..self.0
        })
    }

    /// Returns the evaluations that tie for the best result, in order. If the mean rewards are equal, fewer
    /// unscored completions are better.
    pub fn leaders<'a>(
        self,
        evals: impl IntoIterator<Item = &'a EvalRecord>,
    ) -> Vec<&'a EvalRecord> {
        let mut leaders: Vec<&EvalRecord> = evals.into_iter().collect();
        let means = leaders.iter().map(|eval| self.estimate(eval).mean);
        let highest = means.fold(f64::NEG_INFINITY, f64::max);
        leaders.retain(|eval| !self.is_below(self.estimate(eval).mean, highest));

        if self.is_graded() {
            let shares = leaders.iter().map(|eval| eval.unscored_share);
            let fewest = shares.fold(f64::INFINITY, f64::min);
            leaders.retain(|eval| eval.unscored_share <= fewest + RELATIVE_ROUNDING_ERROR);
        }
        leaders
    }

    /// Formats scores that are shown together, as whole percentages or as rewards.
    pub fn format<const N: usize>(self, scores: [f64; N]) -> [String; N] {
        if self.is_graded() {
            format_rewards(scores)
        } else {
            scores.map(percent)
        }
    }
}

impl Serialize for Measure {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(if self.is_graded() {
            "reward"
        } else {
            "accuracy"
        })
    }
}

/// Whether a reward's value shows that it isn't binary.
pub fn is_graded_value(value: f64) -> bool {
    value != 0.0 && value != 1.0
}

/// Returns the evaluations that describe the run now: the comparable ones, or all if there are none.
pub fn current(evals: &[EvalRecord]) -> &[EvalRecord] {
    match comparable(evals) {
        [] => evals,
        comparable => comparable,
    }
}

/// Gives each evaluation of a graded run its `reward` under the run's measure. A later evaluation can
/// reveal that the reward is graded, or lower the reward that unscored completions count as.
pub fn restate(evals: &mut [EvalRecord]) {
    for stretch in evals.chunk_by_mut(|one, next| one.superseded == next.superseded) {
        let measure = Measure::from_evals(&*stretch);
        if !measure.is_graded() {
            continue;
        }
        for eval in stretch {
            let Estimate { mean, low, high } = measure.estimate(eval);
            eval.reward = Some(MeanReward { mean, low, high });
        }
    }
}

/// Returns the number of decimals that show rewards of this size: 3, or more for tiny ones.
pub fn reward_decimals(rewards: impl IntoIterator<Item = f64>) -> usize {
    let largest = rewards.into_iter().map(f64::abs).fold(0.0, f64::max);
    if !(1e-12..0.01).contains(&largest) {
        return 3;
    }
    (2.0 - largest.log10().floor()) as usize
}

/// Formats rewards that are shown together, such as a mean and its interval.
pub fn format_rewards<const N: usize>(rewards: [f64; N]) -> [String; N] {
    if rewards.iter().any(|reward| reward.abs() > MAX_PLAIN_REWARD) {
        return rewards.map(|reward| format!("{reward:.3e}"));
    }
    let decimals = reward_decimals(rewards);
    rewards.map(|reward| format!("{reward:.decimals$}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measure(rewards: &[f64]) -> Measure {
        let outcome = |&reward: &f64| Outcome {
            reward: Some(reward),
            is_correct: reward >= 1.0,
            ..Outcome::default()
        };
        Measure::from_outcomes(&rewards.iter().map(outcome).collect::<Vec<_>>())
    }

    #[test]
    fn accuracy_is_shown_only_if_correct_completions_have_the_highest_reward() {
        for rewards in [&[0.0][..], &[0.0, 0.5, 1.0], &[-1.0, 1.0], &[0.0, 2.0]] {
            assert!(measure(rewards).has_accuracy(), "{rewards:?}");
        }
        for rewards in [&[1.0, 13.0][..], &[0.0, 40.0, 100.0], &[-3.0, -1.0], &[5.0]] {
            assert!(!measure(rewards).has_accuracy(), "{rewards:?}");
        }
    }

    #[test]
    fn tiny_rewards_keep_their_digits() {
        assert_eq!(format_rewards([0.004, 0.06]), ["0.004", "0.060"]);
        assert_eq!(format_rewards([-1.25e-5, 0.0]), ["-0.0000125", "0.0000000"]);
        assert_eq!(format_rewards([1e-17]), ["0.000"]);
    }
}
