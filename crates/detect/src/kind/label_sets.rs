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
    let rows: Vec<Vec<String>> = sample
        .iter()
        .map(|raw| read_labels(&raw.value))
        .collect::<Option<_>>()?;
    let all: Vec<&String> = rows.iter().flatten().collect();
    let distinct: BTreeSet<&String> = all.iter().copied().collect();
    if !most_of(&all, |label| {
        label.split_whitespace().count() <= MAX_LABEL_WORDS
    }) {
        return None;
    }
    // The parts of a sentence are no labels, even if they recur.
    let is_sentence = |raw: &RawTarget| {
        raw.value
            .as_str()
            .is_some_and(|text| text.trim_end().ends_with(['.', '!', '?']))
    };
    if most_of(sample, is_sentence) {
        return None;
    }
    let is_keywords = is_named(name, KEYWORDS);
    let recur = looks::recur(distinct.len(), all.len());
    let several: Vec<&Vec<String>> = rows.iter().filter(|row| row.len() > 1).collect();
    let are_cells = sample
        .iter()
        .all(|raw| !raw.value.is_array() && !raw.value.is_object());
    // A list under the name `answers` holds alternatives. In a cell, the comma may belong to a
    // number or to a label such as "Card, lost", whose parts never occur in other combinations.
    let are_separate = if are_cells {
        let cells: BTreeSet<&Vec<String>> = rows.iter().filter(|row| !row.is_empty()).collect();
        let are_numbers = all.iter().all(|label| label.parse::<f64>().is_ok());
        let is_alone = |label: &String| rows.iter().any(|row| row.len() == 1 && row[0] == *label);
        let recombine =
            distinct.len() < cells.len() || several.iter().any(|row| row.iter().all(is_alone));
        is_keywords || (recombine && (!are_numbers || several.iter().any(|row| row.len() > 2)))
    } else {
        !is_named(name, &["answer", "answers", "aliases"])
    };
    if !several.is_empty() && are_separate && (recur || is_keywords) {
        let reason = format!(
            "{} of {} sampled rows have several labels",
            several.len(),
            rows.len()
        );
        return Some(Target::new(TargetKind::Labels, &reason));
    }
    (recur && has_row_per_label(sample)).then(|| {
        Target::new(
            TargetKind::Labels,
            "many inputs have several rows, each with another label",
        )
    })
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
