//! Finds training examples that differ from a held-out example only in case, spacing or
//! punctuation. Training on them would flatter the held-out results.

use std::{
    collections::HashSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use crate::{Example, SourceReport};

/// Hashes an example's conversation so that near-duplicates have the same hash.
pub(crate) fn key(example: &Example) -> u64 {
    let mut hasher = DefaultHasher::new();
    example.tool_chat.hash(&mut hasher);
    for turn in &example.earlier {
        normalized_text(turn.text()).hash(&mut hasher);
    }
    normalized_text(&example.question).hash(&mut hasher);
    // A template may add other fields of the row, which then tell the examples apart.
    normalized_text(&example.prompt).hash(&mut hasher);
    hasher.finish()
}

/// Lowercases a text, and removes its spaces and the punctuation of sentences. Operators stay, and
/// so does whatever separates two digits, because `1.5 + 2` and `15 - 2` are different questions.
pub(crate) fn normalized_text(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut separator = None;
    for letter in text.chars() {
        // Most characters are ASCII letters, and this function runs for every row.
        if letter.is_ascii_alphabetic() {
            separator = None;
            kept.push(letter.to_ascii_lowercase());
            continue;
        }
        if letter.is_whitespace() || ".,;:!?'\"‘’“”…。，！？¿¡".contains(letter) {
            separator = separator.or(Some(letter));
            continue;
        }
        if letter.is_numeric() && kept.ends_with(char::is_numeric) {
            kept.extend(separator);
        }
        separator = None;
        kept.extend(letter.to_lowercase());
    }
    kept
}

/// Removes the near-duplicates of held-out prompts from each source's training prompts. `keys` has
/// the [`key`] of every prompt.
pub(crate) fn remove(
    keys: &[u64],
    held_out: &[u32],
    pools: &mut [Vec<u32>],
    reports: &mut [SourceReport],
) {
    let held_out: HashSet<u64> = held_out.iter().map(|at| keys[*at as usize]).collect();
    for (pool, report) in pools.iter_mut().zip(reports) {
        let before = pool.len();
        pool.retain(|at| !held_out.contains(&keys[*at as usize]));
        report.near_held_out = before - pool.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_spacing_and_punctuation_make_no_difference_but_numbers_and_operators_do() {
        assert_eq!(
            normalized_text("Où est-il ? "),
            normalized_text("OÙ  EST-IL")
        );
        for [one, other] in [
            ["1.5 + 2", "15 + 2"],
            ["1 + 2", "1 - 2"],
            ["1 23", "12 3"],
            ["año", "ano"],
        ] {
            assert_ne!(normalized_text(one), normalized_text(other));
        }
    }
}
