//! Measures how much a text repeats itself.

use std::{collections::HashSet, hash::Hash};

/// Returns the fraction of token n-grams that repeat an earlier one. `n` must be at least 1.
pub fn repeated_token_ngrams(tokens: &[u32], n: usize) -> f64 {
    repeated_ngrams(tokens, n)
}

/// Returns the fraction of word n-grams that repeat an earlier one. `n` must be at least 1.
pub fn repeated_word_ngrams(words: &[&str], n: usize) -> f64 {
    repeated_ngrams(words, n)
}

fn repeated_ngrams<T: Hash + Eq>(items: &[T], n: usize) -> f64 {
    if items.len() < n {
        return 0.0;
    }
    let ngrams = items.windows(n);
    let all = ngrams.len();
    let distinct: HashSet<&[T]> = ngrams.collect();
    1.0 - distinct.len() as f64 / all as f64
}
