//! Compares two settings that were evaluated on the same examples.
//!
//! The difference has two sources of noise. Other examples would give another result, which pairing
//! reduces. Other seeds would too, which only several seeds can show. The interval adds both variances,
//! with Student's t at the degrees of freedom of Welch and Satterthwaite. It is somewhat wide, because
//! the part of a seed's luck that differs between examples is in both terms.

use serde::Serialize;

/// The 97.5th percentile of Student's t with 1 to 10 degrees of freedom.
const T_QUANTILES: [f64; 10] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228,
];

/// A difference of mean scores, with its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Difference {
    pub value: f64,
    pub low: f64,
    pub high: f64,
    pub within_noise: bool,
}

/// What the scores are.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scale {
    /// They are fractions of correct completions.
    Accuracy,
    /// They are rewards in any unit. Those that differ by no more than `rounding_error` are equal.
    Reward { rounding_error: f64 },
}

/// Returns the indices of `scores` from the highest to the lowest. Scores that differ by no more than
/// `rounding_error` keep their order.
pub fn ranking(scores: &[f64], rounding_error: f64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..scores.len()).collect();
    order.sort_by(|one, other| scores[*other].total_cmp(&scores[*one]));
    for tied in order.chunk_by_mut(|one, next| scores[*one] - scores[*next] <= rounding_error) {
        tied.sort_unstable();
    }
    order
}

pub fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Returns `one` minus `other`. Each has a list for each seed, with the score of each example. There
/// is no result unless all lists have the same two or more examples.
pub fn paired_difference(one: &[Vec<f64>], other: &[Vec<f64>], scale: Scale) -> Option<Difference> {
    let examples = one.first()?.len();
    let is_complete = one
        .iter()
        .chain(other)
        .all(|scores| scores.len() == examples);
    if examples < 2 || other.is_empty() || !is_complete {
        return None;
    }
    let over_seeds = |seeds: &[Vec<f64>], example: usize| {
        seeds.iter().map(|scores| scores[example]).sum::<f64>() / seeds.len() as f64
    };
    let by_example: Vec<f64> = (0..examples)
        .map(|example| over_seeds(one, example) - over_seeds(other, example))
        .collect();
    let by_seed = |seeds: &[Vec<f64>]| seeds.iter().map(|scores| mean(scores)).collect::<Vec<_>>();

    // Even if all examples agree, the next one might not. So the variance is at least that of one
    // example that differs as much as is possible, or for a reward as much as any has.
    let sizes = by_example.iter().map(|difference| difference.abs());
    let (largest, limit, rounding_error) = match scale {
        Scale::Accuracy => (1.0, 1.0, 0.0),
        Scale::Reward { rounding_error } => {
            (sizes.fold(0.0, f64::max), f64::INFINITY, rounding_error)
        }
    };
    let least = (largest / examples as f64).powi(2);
    let mut terms = vec![(variance_of_mean(&by_example).max(least), examples)];
    for seeds in [one, other].into_iter().filter(|seeds| seeds.len() > 1) {
        terms.push((variance_of_mean(&by_seed(seeds)), seeds.len()));
    }
    let (mut variance, mut squares_per_freedom) = (0.0, 0.0);
    for (term, count) in terms {
        variance += term;
        squares_per_freedom += term * term / (count - 1) as f64;
    }
    let mut reach = 0.0;
    if squares_per_freedom > 0.0 {
        reach = t_quantile(variance * variance / squares_per_freedom) * variance.sqrt();
    }
    let value = mean(&by_example);
    Some(Difference {
        value,
        low: (value - reach).max(-limit),
        high: (value + reach).min(limit),
        within_noise: value.abs() <= reach + rounding_error,
    })
}

fn variance_of_mean(sample: &[f64]) -> f64 {
    let (center, count) = (mean(sample), sample.len() as f64);
    let squares: f64 = sample.iter().map(|value| (value - center).powi(2)).sum();
    squares / (count - 1.0) / count
}

fn t_quantile(freedom: f64) -> f64 {
    // Rounding down errs on the wide side. The small addition undoes rounding errors in `freedom`.
    let index = ((freedom + 1e-9) as usize).saturating_sub(1);
    // Beyond the table, the first terms of the Cornish-Fisher expansion are exact to 0.002.
    let expansion = 1.96 + 2.372 / freedom + 2.823 / freedom.powi(2);
    T_QUANTILES.get(index).copied().unwrap_or(expansion)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paired_difference(one: &[Vec<f64>], other: &[Vec<f64>]) -> Option<Difference> {
        super::paired_difference(one, other, Scale::Accuracy)
    }

    #[test]
    fn shifting_or_scaling_rewards_changes_neither_ranking_nor_significance() {
        // The last two settings tie, except for rounding.
        let settings = [[0.0, 0.1, 0.2], [0.3, 0.2, 0.1], [0.1, 0.2, 0.3]];
        for (factor, shift) in [(1.0, 0.0), (1.0, -5.0), (100.0, 1.0), (1e-7, 0.0)] {
            let transform = |score| factor * score + shift;
            let scores = settings.map(|own| own.map(transform));
            let rounding_error = 1e-12 * transform(0.3_f64).abs();
            assert_eq!(
                ranking(&scores.map(|own| mean(&own)), rounding_error),
                [1, 2, 0]
            );

            let is_noise = |one: usize, other: usize| {
                let [one, other] = [one, other].map(|index| [scores[index].repeat(3)]);
                let scale = Scale::Reward { rounding_error };
                super::paired_difference(&one, &other, scale)
                    .unwrap()
                    .within_noise
            };
            assert!(!is_noise(0, 2) && is_noise(1, 2) && is_noise(2, 2));
        }
    }

    #[test]
    fn one_seed_each_gives_the_paired_t_interval() {
        // The differences are 1, 0, 0 and 1, so the standard error is the root of 1/12.
        let found = paired_difference(&[vec![1.0, 1.0, 0.0, 1.0]], &[vec![0.0, 1.0, 0.0, 0.0]]);
        let found = found.unwrap();
        assert_eq!((found.value, found.within_noise), (0.5, true));
        assert!((0.5 - found.low - 3.182 * (1.0_f64 / 12.0).sqrt()).abs() < 1e-12);
        assert!((t_quantile(30.0) - 2.042).abs() < 0.001);
    }

    #[test]
    fn a_difference_that_the_seeds_disagree_on_is_noise() {
        let seeds = |scores: [f64; 3]| scores.map(|score| vec![score; 100]);
        let other = seeds([0.3; 3]);
        let steady = paired_difference(&seeds([0.49, 0.5, 0.51]), &other).unwrap();
        let lucky = paired_difference(&seeds([0.3, 0.3, 0.9]), &other).unwrap();
        assert!(!steady.within_noise && lucky.within_noise);
        assert!(
            (lucky.value - 0.2).abs() < 1e-12
                && (0.2 - lucky.low - 4.303 * 0.0401_f64.sqrt()).abs() < 1e-9
        );
    }

    #[test]
    fn three_examples_prove_nothing_even_if_they_agree() {
        let found = paired_difference(&[vec![1.0; 3]], &[vec![0.0; 3]]);
        assert!(found.unwrap().within_noise && found.unwrap().high == 1.0);
    }

    #[test]
    fn other_examples_are_not_compared() {
        assert_eq!(paired_difference(&[vec![1.0; 3]], &[vec![1.0; 4]]), None);
        assert_eq!(paired_difference(&[vec![1.0; 3]], &[]), None);
    }
}
