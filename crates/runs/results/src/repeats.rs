//! Merges the rows of an evaluation that repeat a question. Some test sets list each question many
//! times to get more completions, but that doesn't make the set of questions any larger.

use std::collections::BTreeMap;

use crate::statistics::Tally;

/// The indices of the rows of each distinct example, in the order of first occurrence.
#[derive(Clone, Debug)]
pub struct Repeats(Vec<Vec<usize>>);

impl Repeats {
    /// Groups the rows that have equal keys.
    pub fn new<K: Ord>(keys: impl Iterator<Item = K>) -> Self {
        let mut numbers = BTreeMap::new();
        let mut examples: Vec<Vec<usize>> = Vec::new();
        for (row, key) in keys.enumerate() {
            let number = *numbers.entry(key).or_insert(examples.len());
            match examples.get_mut(number) {
                Some(rows) => rows.push(row),
                None => examples.push(vec![row]),
            }
        }
        Self(examples)
    }

    pub fn examples(&self) -> impl Iterator<Item = &[usize]> {
        self.0.iter().map(Vec::as_slice)
    }

    /// Adds up the tallies of each example's rows, which were sampled at `temperature`.
    pub fn merge(&self, rows: &[Tally], temperature: f64) -> Vec<Tally> {
        let merge = |own: &[usize]| {
            let first = rows[own[0]];
            // Greedy completions of one prompt are copies, and so no further evidence.
            if temperature == 0.0 && own.iter().all(|row| rows[*row] == first) {
                return first;
            }
            Tally {
                samples: own.iter().map(|row| rows[*row].samples).sum(),
                correct: own.iter().map(|row| rows[*row].correct).sum(),
            }
        };
        self.examples().map(merge).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampled_repeats_are_more_completions_and_greedy_ones_are_not() {
        let repeats = Repeats::new("abab".chars());
        let tally = |samples, correct| Tally { samples, correct };
        let rows = [tally(1, 1), tally(1, 0), tally(1, 1), tally(1, 1)];
        assert_eq!(repeats.merge(&rows, 0.7), [tally(2, 2), tally(2, 1)]);
        assert_eq!(repeats.merge(&rows, 0.0), [tally(1, 1), tally(2, 1)]);
    }
}
