//! Recognizes targets that are sets of labels.

use std::collections::{BTreeMap, BTreeSet};

use tina_data::looks;
use tina_reward::task::{RawTarget, is_named, read_labels};

use super::{Target, TargetKind, most_of};

/// A longer item is a phrase of a text, and not a label.
const MAX_LABEL_WORDS: usize = 6;
/// Names of columns whose items are labels even if they don't recur.
const KEYWORDS: &[&str] = &[
    "labels",
    "tags",
    "keywords",
    "keyphrases",
    "keys",
    "key",
    "categories",
    "genres",
    "topics",
];

pub(super) fn labels(name: &str, sample: &[RawTarget]) -> Option<Target> {
    let mut rows = Vec::new();
    for raw in sample {
        rows.push(read_labels(&raw.value)?);
    }
    let all: Vec<&String> = rows.iter().flatten().collect();
    let are_short = most_of(&all, |label| {
        label.split_whitespace().count() <= MAX_LABEL_WORDS
    });
    // The parts of a sentence are no labels, even if they recur.
    if !are_short || most_of(sample, is_sentence) {
        return None;
    }

    let distinct: BTreeSet<&String> = all.iter().copied().collect();
    let is_keywords = is_named(name, KEYWORDS);
    let are_cells = sample
        .iter()
        .all(|raw| !raw.value.is_array() && !raw.value.is_object());
    let are_separate = if are_cells {
        is_keywords || commas_separate_labels(&rows, &distinct)
    } else {
        // A list under the name `answers` holds alternatives.
        !is_named(name, &["answer", "answers", "aliases"])
    };

    let recur = looks::recur(distinct.len(), all.len());
    let several = rows.iter().filter(|row| row.len() > 1).count();
    if several > 0 && are_separate && (recur || is_keywords) {
        let reason = format!(
            "{several} of {} sampled rows have several labels",
            rows.len()
        );
        return Some(Target::new(TargetKind::Labels, &reason));
    }
    if recur && has_row_per_label(sample) {
        let reason = "many inputs have several rows, each with another label";
        return Some(Target::new(TargetKind::Labels, reason));
    }
    None
}

fn is_sentence(raw: &RawTarget) -> bool {
    let text = raw.value.as_str().unwrap_or_default();
    text.trim_end().ends_with(['.', '!', '?'])
}

/// In a cell, a comma may belong to a number, or to a label such as "Card, lost", whose parts never
/// occur in other combinations.
fn commas_separate_labels(rows: &[Vec<String>], distinct: &BTreeSet<&String>) -> bool {
    let are_numbers = distinct.iter().all(|label| label.parse::<f64>().is_ok());
    if are_numbers && rows.iter().all(|row| row.len() <= 2) {
        return false;
    }

    let combinations: BTreeSet<&Vec<String>> = rows.iter().filter(|row| !row.is_empty()).collect();
    if distinct.len() < combinations.len() {
        return true;
    }

    let alone: BTreeSet<&String> = rows.iter().filter(|row| row.len() == 1).flatten().collect();
    rows.iter()
        .any(|row| row.len() > 1 && row.iter().all(|label| alone.contains(label)))
}

/// Whether the same input has different labels in many rows.
fn has_row_per_label(sample: &[RawTarget]) -> bool {
    let mut by_input = BTreeMap::<&str, BTreeSet<&String>>::new();
    for raw in sample {
        by_input.entry(&raw.input).or_default().extend(&raw.texts);
    }
    let with_several = by_input.values().filter(|labels| labels.len() > 1).count();
    // If there are fewer inputs than labels, the columns are probably mixed up.
    let labels: BTreeSet<&&String> = by_input.values().flatten().collect();
    5 * with_several >= by_input.len() && by_input.len() > labels.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_in_one_label_or_in_numbers_are_no_separators() {
        let recognizes = |cells: &[&str]| {
            let rows = cells.iter().cycle().take(30).enumerate();
            let sample: Vec<RawTarget> = rows
                .map(|(at, cell)| RawTarget {
                    reasoning: None,
                    value: (*cell).into(),
                    texts: vec![(*cell).to_owned()],
                    input: at.to_string(),
                    tokens: Vec::new(),
                })
                .collect();
            labels("label", &sample).is_some()
        };
        assert!(recognizes(&["food, price", "food", "price"]));
        assert!(!recognizes(&["Card, lost", "Loans"]));
        assert!(!recognizes(&["3,5", "3", "5", "4,5"]));
    }
}
