//! Estimates how long unfinished completions will become.
//!
//! Short completions finish first, so the mean of the finished ones is too low. The Kaplan-Meier
//! estimator corrects for that, by counting each unfinished completion as at least as long as it is
//! now. Completions that outlast all finished ones are assumed to reach the token limit.

use std::collections::BTreeMap;

/// Counts finished completions by their number of tokens.
#[derive(Clone, Debug, Default)]
pub(crate) struct LengthHistogram(BTreeMap<u32, usize>);

impl LengthHistogram {
    pub(crate) fn add(&mut self, tokens: u32) {
        *self.0.entry(tokens).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (&tokens, count) in &other.0 {
            *self.0.entry(tokens).or_default() += count;
        }
    }

    pub(crate) fn total_tokens(&self) -> u64 {
        self.0
            .iter()
            .map(|(&tokens, &count)| u64::from(tokens) * count as u64)
            .sum()
    }
}

/// A length at which completions end.
struct Ending {
    tokens: u32,
    /// The probability that a completion which reaches this length ends there.
    hazard: f64,
    /// The mean final length of the completions that reach this length.
    mean_tokens: f64,
}

pub(crate) struct LengthDistribution {
    /// These are sorted by length, and the last one is at the token limit.
    endings: Vec<Ending>,
}

impl LengthDistribution {
    pub(crate) fn new(
        finished: &LengthHistogram,
        mut unfinished: Vec<u32>,
        max_tokens: u32,
    ) -> Self {
        unfinished.sort_unstable();
        let mut mean_tokens = f64::from(max_tokens);
        let mut endings = vec![Ending {
            tokens: max_tokens,
            hazard: 1.0,
            mean_tokens,
        }];

        let mut finished_reaching: usize =
            finished.0.range(max_tokens..).map(|(_, count)| count).sum();
        for (&tokens, &count) in finished.0.range(..max_tokens).rev() {
            finished_reaching += count;
            let shorter = unfinished.partition_point(|&length| length < tokens);
            let hazard = count as f64 / (finished_reaching + unfinished.len() - shorter) as f64;
            mean_tokens = hazard * f64::from(tokens) + (1.0 - hazard) * mean_tokens;
            endings.push(Ending {
                tokens,
                hazard,
                mean_tokens,
            });
        }

        endings.reverse();
        Self { endings }
    }

    fn endings_after(&self, tokens: u32) -> &[Ending] {
        let first = self
            .endings
            .partition_point(|ending| ending.tokens <= tokens);
        &self.endings[first..]
    }

    /// Returns the expected number of further tokens of a completion that has `tokens` so far.
    pub(crate) fn mean_remaining(&self, tokens: u32) -> f64 {
        let next = self.endings_after(tokens).first();
        next.map_or(0.0, |ending| ending.mean_tokens - f64::from(tokens))
    }

    /// Returns the expected number of further tokens of the longest of `count` such completions.
    pub(crate) fn longest_remaining(&self, tokens: u32, count: usize) -> f64 {
        let mut remaining = 0.0;
        let mut survival = 1.0_f64;
        let mut reached = tokens;
        for ending in self.endings_after(tokens) {
            let any_survives = 1.0 - (1.0 - survival).powi(count as i32);
            remaining += any_survives * f64::from(ending.tokens - reached);
            survival *= 1.0 - ending.hazard;
            reached = ending.tokens;
        }
        remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn distribution(finished: &[u32], unfinished: &[u32]) -> LengthDistribution {
        let mut histogram = LengthHistogram::default();
        for &tokens in finished {
            histogram.add(tokens);
        }
        LengthDistribution::new(&histogram, unfinished.to_vec(), 1000)
    }

    #[test]
    fn completions_are_expected_to_end_like_the_finished_ones() {
        let lengths = distribution(&[100, 300], &[10, 10]);
        assert_eq!(lengths.mean_remaining(10), 190.0);
        assert_eq!(lengths.mean_remaining(100), 200.0);
        // In three of four cases, at least one of two completions is a long one.
        assert_eq!(lengths.longest_remaining(10, 2), 90.0 + 0.75 * 200.0);
    }

    #[test]
    fn completions_that_outlast_all_others_are_expected_to_reach_the_limit() {
        let lengths = distribution(&[100], &[400, 400, 400]);
        assert_eq!(lengths.mean_remaining(400), 600.0);
        assert_eq!(lengths.mean_remaining(0), 0.25 * 100.0 + 0.75 * 1000.0);
        assert_eq!(lengths.mean_remaining(u32::MAX), 0.0);
    }
}
