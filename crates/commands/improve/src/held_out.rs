//! Compares the held-out results before and after training on corrections.

use serde::Serialize;
use tina_results::{
    measure::{Measure, format_rewards},
    outcome::Outcome,
};

/// The number of held-out examples, and how many were correct before and after training.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct HeldOut {
    problems: usize,
    before: usize,
    after: usize,
    /// The mean rewards are only set if the reward is graded.
    #[serde(skip_serializing_if = "Option::is_none")]
    reward_before: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reward_after: Option<f64>,
    /// The fall of the result, as a number of examples that went from the best to the worst score.
    #[serde(skip)]
    pub(crate) lost: usize,
}

impl HeldOut {
    /// Both sides have one outcome for each example.
    pub(crate) fn new(before: &[Outcome], after: &[Outcome]) -> Self {
        let measure = Measure::from_outcomes(before.iter().chain(after));
        let [old, new] = [before, after].map(|outcomes| measure.score(outcomes));
        let mut lost = 0;
        if measure.is_below(new, old) {
            // Any fall counts, so that a tolerance of 0 accepts none.
            let fall = old - new - measure.rounding_error();
            lost = (fall / measure.span() * before.len() as f64).ceil() as usize;
        }

        let correct =
            |outcomes: &[Outcome]| outcomes.iter().filter(|outcome| outcome.is_correct).count();
        Self {
            problems: before.len(),
            before: correct(before),
            after: correct(after),
            reward_before: measure.is_graded().then_some(old),
            reward_after: measure.is_graded().then_some(new),
            lost,
        }
    }

    /// Describes the result after training, for a line of progress.
    pub(crate) fn result(&self) -> String {
        match self.reward_after {
            Some(reward) => format!("held-out reward {}", format_rewards([reward])[0]),
            None => format!(
                "{} of {} held-out examples correct",
                self.after, self.problems
            ),
        }
    }

    /// Describes both results in a clause.
    pub(crate) fn comparison(&self) -> String {
        let problems = self.problems;
        if let (Some(before), Some(after)) = (self.reward_before, self.reward_after) {
            let [before, after] = format_rewards([before, after]);
            return format!(
                "the mean reward on {problems} held-out examples is {after} ({before} before)"
            );
        }
        let (before, after) = (self.before, self.after);
        format!("{after} of {problems} held-out examples are correct ({before} before)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_fall_costs_as_many_examples_on_any_scale() {
        for (factor, shift) in [(1.0, 0.0), (9.0, 1.0), (0.1, -7.0)] {
            let lost = |before: [f64; 3], after: [f64; 3]| {
                let outcome = |share: f64| Outcome {
                    reward: Some(factor * share + shift),
                    is_correct: factor * share + shift >= 1.0,
                    ..Outcome::default()
                };
                HeldOut::new(&before.map(outcome), &after.map(outcome)).lost
            };
            assert_eq!(lost([1.0, 1.0, 1.0], [1.0, 0.0, 0.0]), 2);
            assert_eq!(lost([1.0, 0.0, 0.0], [0.0, 1.0, 1.0]), 0);
            assert_eq!(lost([1.0, 0.9, 0.0], [0.5, 0.4, 0.0]), 1);
            assert_eq!(lost([1.0, 0.9, 0.0], [1.0, 0.8, 0.0]), 1);
        }
    }
}
