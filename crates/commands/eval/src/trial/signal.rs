//! Forecasts the fraction of groups with a nonzero advantage in the first RL steps, from a few
//! completions per example.
//!
//! A group has zero advantage if all its completions get the same reward (see `Comparison` in
//! `tina-results`). How often that happens depends on the model's pass rate on each example,
//! which changes during training.

use tina_results::statistics::{Estimate, mean_share};

/// The assumed increase in the log-odds of a correct answer per RL step and per SFT step, at the
/// default learning rate. Adam's step size doesn't depend on the gradient's scale, so the increase
/// is similar across many tasks. On tasks that improve more slowly, such as adding larger numbers,
/// the forecast overestimates the learning signal, because the model soon solves each example
/// either always or never.
pub(super) const RL_STEP_GAIN: f64 = 0.15;
pub(super) const SFT_STEP_GAIN: f64 = 0.5;

/// The forecast caps the log-odds at this value, which corresponds to 99 % accuracy.
const HIGHEST: f64 = 4.6;

/// The scored completions of one example, as pairs of correctness and reward.
pub(super) type ScoredCompletions = Vec<(bool, f64)>;

/// A beta-binomial model of the examples' pass rates, used to forecast zero-advantage groups.
pub(super) struct SignalForecast {
    /// The posterior of each example's pass rate, as the parameters of a beta distribution.
    solved: Vec<[f64; 2]>,
    /// The fraction of examples whose correct completions all got the same reward. `wrong_alike` is
    /// the same fraction for incorrect completions.
    correct_alike: f64,
    wrong_alike: f64,
}

impl SignalForecast {
    pub(super) fn fit(examples: &[ScoredCompletions]) -> Self {
        let right = |answers: &ScoredCompletions| answers.iter().filter(|one| one.0).count() as f64;
        let count =
            |answers: &ScoredCompletions| [right(answers), answers.len() as f64 - right(answers)];
        let counts: Vec<[f64; 2]> = examples.iter().map(count).collect();
        let [alpha, beta] = beta_binomial(&counts);
        let alike = |is_right: bool| {
            let rewards = examples.iter().map(|answers| {
                let those = answers.iter().filter(|one| one.0 == is_right);
                those.map(|one| one.1).collect::<Vec<_>>()
            });
            let several = rewards.filter(|rewards| rewards.len() > 1);
            let same: Vec<bool> = several
                .map(|rewards| {
                    rewards
                        .array_windows()
                        .all(|[before, after]| before == after)
                })
                .collect();
            match same.len() {
                0 => 1.0,
                all => same.iter().filter(|same| **same).count() as f64 / all as f64,
            }
        };
        let posterior = |[right, wrong]: [f64; 2]| [alpha + right, beta + wrong];
        Self {
            solved: counts.into_iter().map(posterior).collect(),
            correct_alike: alike(true),
            wrong_alike: alike(false),
        }
    }

    /// Estimates the fraction of groups of `size` completions that have a nonzero advantage,
    /// averaged over several steps. `learned` is the cumulative increase in the log-odds of a
    /// correct answer before each step.
    pub(super) fn in_steps(&self, size: u32, learned: &[f64]) -> Estimate {
        let mut shares = vec![0.0; self.solved.len()];
        for rise in learned {
            for (share, chance) in shares
                .iter_mut()
                .zip(self.signal_probabilities(size, *rise))
            {
                *share += chance / learned.len() as f64;
            }
        }
        mean_share(&shares)
    }

    /// Returns, per example, the probability that a group of `size` completions has a nonzero
    /// advantage after the log-odds of a correct answer have increased by `learned`.
    pub(super) fn signal_probabilities(&self, size: u32, learned: f64) -> Vec<f64> {
        let flat = |log_odds: f64| {
            let log_odds = log_odds.max(HIGHEST.min(log_odds + learned));
            let right = sigmoid(log_odds).powf(size.into());
            let wrong = sigmoid(-log_odds).powf(size.into());
            right * self.correct_alike + wrong * self.wrong_alike
        };
        // Integrate over a grid of log-odds, weighted by their unnormalized density.
        let grid = (-60..=60).map(|at| f64::from(at) / 5.0);
        let chance = |&[alpha, beta]: &[f64; 2]| {
            let (sum, weights) = grid.clone().fold((0.0, 0.0), |(sum, weights), log_odds| {
                let weight = sigmoid(log_odds).powf(alpha) * sigmoid(-log_odds).powf(beta);
                (sum + weight * flat(log_odds), weights + weight)
            });
            1.0 - sum / weights
        };
        self.solved.iter().map(chance).collect()
    }
}

fn sigmoid(log_odds: f64) -> f64 {
    1.0 / (1.0 + (-log_odds).exp())
}

/// Fits a beta distribution to counts of correct and incorrect completions by the method of
/// moments.
fn beta_binomial(counts: &[[f64; 2]]) -> [f64; 2] {
    let examples = counts.len().max(1) as f64;
    let sum = |of: &dyn Fn(&[f64; 2]) -> f64| counts.iter().map(of).sum::<f64>();
    let size = sum(&|[right, wrong]| right + wrong) / examples;
    // Laplace smoothing gives a nonzero probability to an outcome that was never observed.
    let mean = (sum(&|[right, _]| *right) + 1.0) / (size * examples + 2.0);
    let variance = sum(&|[right, _]| (right - size * mean).powi(2)) / examples;
    let binomial = size * mean * (1.0 - mean);
    // This is the correlation between two completions of the same example.
    let correlation = (variance / binomial - 1.0) / (size - 1.0).max(1.0);
    let strength = 1.0 / correlation.clamp(0.01, 0.95) - 1.0;
    [strength * mean, strength * (1.0 - mean)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(right: usize) -> ScoredCompletions {
        (0..8)
            .map(|at| (at < right, f64::from(at < right)))
            .collect()
    }

    fn mean(forecast: &SignalForecast, size: u32, learned: f64) -> f64 {
        let chances = forecast.signal_probabilities(size, learned);
        chances.iter().sum::<f64>() / chances.len() as f64
    }

    #[test]
    fn uniform_pass_rates_give_zero_advantage_in_2_of_n_plus_1_groups() {
        let examples: Vec<ScoredCompletions> = (0..=8).map(example).collect();
        let forecast = SignalForecast::fit(&examples);
        for size in [2, 8, 16, 32] {
            let expected = 1.0 - 2.0 / f64::from(size + 1);
            assert!(
                (mean(&forecast, size, 0.0) - expected).abs() < 0.01,
                "{size}"
            );
        }
    }

    #[test]
    fn training_raises_the_signal_on_hard_examples_and_lowers_it_on_easy_ones() {
        let of = |right| SignalForecast::fit(&vec![example(right); 50]);
        let [hard, easy] = [of(0), of(7)];
        assert!(mean(&hard, 8, 0.0) < 0.05);
        assert!(mean(&hard, 8, 3.0) > mean(&hard, 8, 0.0));
        assert!(mean(&easy, 8, 3.0) < mean(&easy, 8, 0.0) / 2.0);
    }

    #[test]
    fn varying_rewards_of_incorrect_completions_give_a_signal() {
        let example: ScoredCompletions = (0..8).map(|at| (false, f64::from(at))).collect();
        assert!(mean(&SignalForecast::fit(&vec![example; 50]), 8, 0.0) > 0.95);
    }
}
