//! Character and word error rates: the edit distance to a reference, divided by its length.

use crate::task::output::normalize;

#[derive(Clone, Copy, Debug, Default)]
pub struct Errors {
    edits: usize,
    length: usize,
}

impl Errors {
    /// Counts the character edits to the nearest reference. Case, accents and punctuation count.
    pub fn in_characters(text: &str, references: &[&str]) -> Self {
        Self::nearest(text, references, |text| normalize(text).chars().collect())
    }

    pub(crate) fn in_words(text: &str, references: &[&str]) -> Self {
        Self::nearest(text, references, |text| {
            normalize(text)
                .split_whitespace()
                .map(str::to_owned)
                .collect()
        })
    }

    fn nearest<T: PartialEq>(text: &str, references: &[&str], split: fn(&str) -> Vec<T>) -> Self {
        let units = split(text);
        let all = references.iter().map(|reference| {
            let reference = split(reference);
            Self {
                edits: strsim::generic_levenshtein(&units, &reference),
                length: reference.len(),
            }
        });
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
