//! chrF (Popović, 2015), with sacrebleu's defaults: character n-grams up to 6, no whitespace, and
//! recall weighted twice. The scale is 0 to 1.

use std::collections::HashMap;

const MAX_ORDER: usize = 6;
const BETA_SQUARED: f64 = 4.0;

/// The number of n-grams in the output, in the reference and in both, for each order.
#[derive(Clone, Copy, Debug, Default)]
pub struct Chrf([[usize; 3]; MAX_ORDER]);

impl Chrf {
    /// Compares a text with the reference that suits it best.
    pub fn new(text: &str, references: &[&str]) -> Self {
        let all = references
            .iter()
            .map(|reference| Self::from_texts(text, reference));
        let best = all.reduce(|best, next| {
            if next.score() > best.score() {
                next
            } else {
                best
            }
        });
        best.unwrap_or_default()
    }

    fn from_texts(text: &str, reference: &str) -> Self {
        let characters = |text: &str| {
            text.chars()
                .filter(|c| !c.is_whitespace())
                .collect::<Vec<_>>()
        };
        let (text, reference) = (characters(text), characters(reference));
        Self(std::array::from_fn(|order| {
            let mut unmatched = HashMap::<&[char], usize>::new();
            for gram in reference.windows(order + 1) {
                *unmatched.entry(gram).or_default() += 1;
            }
            // sacrebleu ignores an order for which the reference is too short.
            let predicted = if unmatched.is_empty() {
                0
            } else {
                text.windows(order + 1).len()
            };
            let mut matched = 0;
            for gram in text.windows(order + 1) {
                if let Some(count @ 1..) = unmatched.get_mut(gram) {
                    *count -= 1;
                    matched += 1;
                }
            }
            [predicted, reference.windows(order + 1).len(), matched]
        }))
    }

    /// Returns the score of a corpus, which sums the counts before it divides them.
    pub fn corpus_score(all: impl Iterator<Item = Self>) -> f64 {
        let mut total = Self::default();
        for one in all {
            for (sum, count) in total
                .0
                .as_flattened_mut()
                .iter_mut()
                .zip(one.0.as_flattened())
            {
                *sum += count;
            }
        }
        total.score()
    }

    pub fn score(self) -> f64 {
        let (mut precision, mut recall, mut orders) = (0.0, 0.0, 0.0);
        for [predicted, expected, matched] in self.0 {
            if predicted > 0 && expected > 0 {
                precision += matched as f64 / predicted as f64;
                recall += matched as f64 / expected as f64;
                orders += 1.0;
            }
        }
        if precision + recall == 0.0 {
            return 0.0;
        }
        let (precision, recall) = (precision / orders, recall / orders);
        (1.0 + BETA_SQUARED) * precision * recall / (BETA_SQUARED * precision + recall)
    }
}
