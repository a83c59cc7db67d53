//! Character and word error rates: the edit distance to a reference, divided by its length.

use tina_verifier::similarity::{character_edits, word_edits};

use crate::task::output::normalize;

#[derive(Clone, Copy, Debug, Default)]
pub struct Errors {
    edits: usize,
    length: usize,
}

impl Errors {
    /// Counts the character edits to the nearest reference. Case, accents and punctuation count.
    pub fn in_characters(text: &str, references: &[&str]) -> Self {
        Self::nearest(text, references, |text, reference| Self {
            edits: character_edits(text, reference),
            length: reference.chars().count(),
        })
    }

    pub(crate) fn in_words(text: &str, references: &[&str]) -> Self {
        Self::nearest(text, references, |text, reference| Self {
            edits: word_edits(text, reference),
            length: reference.split_whitespace().count(),
        })
    }

    fn nearest(text: &str, references: &[&str], count: fn(&str, &str) -> Self) -> Self {
        let text = normalize(text);
        let all = references
            .iter()
            .map(|reference| count(&text, &normalize(reference)));
        all.min_by_key(|errors| errors.edits).unwrap_or_default()
    }

    pub fn rate(self) -> f64 {
        self.edits as f64 / self.length.max(1) as f64
    }

    /// Returns the error rate of a corpus, in which longer texts count more.
    pub(crate) fn corpus_rate(all: impl Iterator<Item = Self>) -> f64 {
        let mut total = Self::default();
        for errors in all {
            total.edits += errors.edits;
            total.length += errors.length;
        }
        total.rate()
    }
}
