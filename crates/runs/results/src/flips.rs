//! Decides whether an example's result has changed between two evaluations.

use serde::Serialize;

use crate::{measure::Measure, outcome::Outcome, statistics::mean};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Flip {
    Better,
    Worse,
}

impl Flip {
    /// Compares the outcomes of an example's completions, and returns `None` if they are as good as
    /// before. Accuracy decides if there is one, so that a change in partial credit is no flip.
    pub fn between(measure: Measure, old: &[Outcome], new: &[Outcome]) -> Option<Self> {
        if old.is_empty() || new.is_empty() {
            return None;
        }
        let (before, after, tolerance) = match (accuracy(measure, old), accuracy(measure, new)) {
            (Some(before), Some(after)) => (before, after, 0.0),
            _ => (
                measure.score(old),
                measure.score(new),
                measure.rounding_error(),
            ),
        };

        if after > before + tolerance {
            Some(Self::Better)
        } else if after < before - tolerance {
            Some(Self::Worse)
        } else {
            None
        }
    }
}

/// Returns whether a completion is correct, unless its reward is a grade without a threshold. A
/// benchmark's verifier says so whatever the run's measure is.
pub fn correctness(measure: Measure, outcome: &Outcome) -> Option<bool> {
    (measure.has_accuracy() || outcome.states_correctness).then_some(outcome.is_correct)
}

fn accuracy(measure: Measure, outcomes: &[Outcome]) -> Option<f64> {
    let known = outcomes.iter().map(|one| correctness(measure, one));
    let known: Option<Vec<bool>> = known.collect();
    Some(mean(known?.into_iter().map(f64::from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(rewards: &[f64]) -> Vec<Outcome> {
        let outcome = |&reward: &f64| Outcome {
            reward: (!reward.is_nan()).then_some(reward),
            is_correct: reward >= 1.0,
            ..Outcome::default()
        };
        rewards.iter().map(outcome).collect()
    }

    /// `scale` has all rewards that the evaluations have given. NaN stands for an unscored completion.
    fn flip(scale: &[f64], old: &[f64], new: &[f64]) -> Option<Flip> {
        let measure = Measure::from_outcomes(&outcomes(scale));
        Flip::between(measure, &outcomes(old), &outcomes(new))
    }

    #[test]
    fn correctness_decides_despite_partial_credit() {
        let scale = [0.0, 0.2, 1.0];
        assert_eq!(flip(&scale, &[0.0], &[0.2]), None);
        assert_eq!(flip(&scale, &[0.2], &[1.0]), Some(Flip::Better));
        assert_eq!(flip(&scale, &[1.0], &[f64::NAN]), Some(Flip::Worse));
        assert_eq!(flip(&scale, &[1.0, 0.0], &[0.2, 1.0]), None);
        assert_eq!(flip(&scale, &[1.0, 1.0], &[0.2, 1.0]), Some(Flip::Worse));
    }

    #[test]
    fn the_mean_decides_for_a_grade_without_a_threshold() {
        let scale = [1.1, 10.0];
        assert_eq!(flip(&scale, &[7.0], &[4.0]), Some(Flip::Worse));
        assert_eq!(flip(&scale, &[f64::NAN], &[4.0]), Some(Flip::Better));
        assert_eq!(flip(&scale, &[1.1, 2.2], &[1.65, 1.65]), None);
    }
}
