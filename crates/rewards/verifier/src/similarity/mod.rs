//! Measures how close a text is to a reference, for tasks that have no single correct answer.
//!
//! No public function is generic, because it would then be compiled in the caller's crate, which the
//! `dev` profile doesn't optimise.

mod chrf;
mod ngrams;
mod rouge;

pub use self::{
    chrf::Chrf,
    ngrams::{repeated_token_ngrams, repeated_word_ngrams},
    rouge::rouge_l,
};

/// Returns the Levenshtein distance between two texts, in characters.
pub fn character_edits(text: &str, reference: &str) -> usize {
    let [text, reference] = [text, reference].map(|text| Vec::from_iter(text.chars()));
    strsim::generic_levenshtein(&text, &reference)
}

/// Returns the Levenshtein distance between two texts, in words that whitespace separates.
pub fn word_edits(text: &str, reference: &str) -> usize {
    let [text, reference] = [text, reference].map(|text| Vec::from_iter(text.split_whitespace()));
    strsim::generic_levenshtein(&text, &reference)
}
