//! Finds the columns that belong to a chosen input or target: further inputs, further references,
//! and the intent that goes with slots.

use super::{
    languages::language,
    profile::{Column, ValueType},
    targets::is_subject,
};
use crate::traces::is_trace;

/// The most words of a term that a label can be about, such as an aspect of a review.
const MAX_TERM_WORDS: f64 = 4.0;

/// Returns the columns of the prompt, with the main input among them. Texts come in the order of the
/// table, and then the terms that the target is about.
pub(crate) fn inputs<'a>(
    input: &'a Column,
    targets: &[&Column],
    columns: &'a [Column],
) -> Vec<&'a Column> {
    let Some(target) = targets.first() else {
        return vec![input];
    };
    let is_free = |column: &Column| {
        !column.overlaps(input)
            && !column.name.is_metadata()
            && !targets.iter().any(|own| own.overlaps(column))
    };
    let texts = columns.iter().filter(|column| {
        column.path == input.path || is_free(column) && is_further_text(column, input, target)
    });
    let terms = columns
        .iter()
        .filter(|column| is_free(column) && is_term(column, input, target));
    texts.chain(terms).collect()
}

/// Whether the target is a label or a number, which can depend on any text of its row.
fn is_judgement(target: &Column) -> bool {
    matches!(
        target.value_type,
        ValueType::Label | ValueType::Flag | ValueType::Scale | ValueType::Amount
    )
}

fn are_versions(one: &Column, other: &Column) -> bool {
    one.shares_words_with(other) && other.shares_words_with(one)
}

/// Whether a column has a text that the target depends on, and that doesn't give it away.
fn is_further_text(column: &Column, input: &Column, target: &Column) -> bool {
    let name = &column.name;
    let is_pair = name.is_pair_with(&input.name) || name.has("premise hypothesis");
    let is_text = column.value_type == ValueType::Text
        || column.value_type == ValueType::Phrase
            && is_pair
            && (!name.is_generated() || column.words >= 1.5);
    if !is_text || column.filled < 0.5 || name.is_explanation() || column.is_extract_of(input) {
        return false;
    }
    if is_trace(column) && !is_pair && !name.has("thought") {
        return false;
    }
    let is_translated =
        language(&column.path).is_some_and(|own| Some(own) != language(&input.path));
    if is_translated || !is_pair && are_versions(column, input) {
        return false;
    }
    if is_judgement(target) {
        return !name.has("chosen gold reference");
    }
    // Tags count the tokens of one text.
    if target.value_type == ValueType::Tags {
        return name.has("question query");
    }
    let is_named = name.input_weight() > name.target_weight() || name.starts_like(&input.name);
    let gives_away = !name.is_generated() && are_versions(column, target);
    // An unnamed reply depends on all the texts before it.
    let is_earlier = column.place < target.place
        && target.value_type == ValueType::Text
        && target.name.target_weight() == 0.0;
    (is_pair || is_named || is_earlier && language(&target.path).is_none())
        && !gives_away
        && !name.ends_like(&input.name)
}

/// Whether a column has the word or the topic that a label is about.
fn is_term(column: &Column, input: &Column, target: &Column) -> bool {
    let is_about = is_subject(column) && target.name.has("stance polarity");
    is_judgement(target)
        && column.filled > 0.9
        && column.words <= MAX_TERM_WORDS
        && (is_about || column.is_extract_of(input))
}

/// Returns a text target with the columns that hold its other references, such as `summary2`.
pub(crate) fn references<'a>(target: &'a Column, columns: &'a [Column]) -> Vec<&'a Column> {
    let is_reference = |column: &Column| {
        let name = &column.name;
        let are_texts =
            target.value_type == ValueType::Text && column.value_type == ValueType::Text;
        // Without names, only a column that some rows lack is known to be no input.
        let is_optional = || column.filled < 0.9 && column.shares_words_with(target);
        are_texts
            && name.is_numbered
            && name.is_pair_with(&target.name)
            && (!name.is_generated() || is_optional())
    };
    columns
        .iter()
        .filter(|column| column.path == target.path || is_reference(column))
        .collect()
}

/// Returns the columns of the intent and of the slots, if the target is one of the two.
pub(crate) fn intent_with_slots<'a>(
    target: &Column,
    columns: &'a [Column],
) -> Option<[&'a Column; 2]> {
    let is_slots = |column: &&Column| {
        column.value_type == ValueType::Tags
            || column.value_type == ValueType::Structure && column.name.is("slot")
    };
    let slots = columns.iter().find(is_slots)?;
    let is_intent = |column: &&Column| {
        let is_label = matches!(column.value_type, ValueType::Label | ValueType::Constant);
        is_label
            && (column.name.is("intent")
                || column.name.is("label") && slots.value_type == ValueType::Tags)
    };
    let both = [columns.iter().find(is_intent)?, slots];
    both.iter()
        .any(|own| own.path == target.path)
        .then_some(both)
}
