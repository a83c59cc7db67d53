//! Recognizes targets that are numbers on a scale.

use tina_reward::task::{RawTarget, is_named, parse_score};

use super::{Target, TargetKind, most_of};

/// Words in the names of such columns. A table without a header has the generated name `column`.
const SCALES: [&str; 17] = [
    "column",
    "score",
    "scores",
    "similarity",
    "relatedness",
    "rating",
    "label",
    "grade",
    "quality",
    "mos",
    "mean",
    "complexity",
    "difficulty",
    "intensity",
    "relevance",
    "valence",
    "arousal",
];
/// A scale with more integers than this isn't learned as class labels.
const MAX_CLASSES: usize = 11;

pub(super) fn score(name: &str, sample: &[RawTarget]) -> Option<Target> {
    // Under any other name, fractions are scores if there was nothing to calculate them from.
    let ratings = sample.iter().filter(|raw| is_rating(raw)).count();
    let are_ratings =
        !is_named(name, &["answer", "solution", "result"]) && 2 * ratings > sample.len();
    if !is_named(name, &SCALES) && !are_ratings {
        return None;
    }
    // The result of a calculation, or an amount that occurs in the text, has to be exact.
    if !most_of(sample, |raw| number(raw).is_some()) || most_of(sample, is_in_input) {
        return None;
    }

    // In a column that also has `4,7,27`, the cell `4,27` is two class ids.
    let mut texts = sample.iter().flat_map(|raw| &raw.texts);
    if texts.any(|text| text.matches(',').count() > 1) {
        return None;
    }

    let mut values: Vec<f64> = sample.iter().filter_map(number).collect();
    values.sort_by(f64::total_cmp);
    values.dedup();
    let has_fractions = values.iter().any(|value| value.fract() != 0.0);
    // Without a header, a few fractions among the results of word problems don't make a scale.
    let fractions = sample
        .iter()
        .filter_map(number)
        .filter(|value| value.fract() != 0.0);
    if is_named(name, &["column"])
        && 2 * fractions.count() < sample.len()
        && most_of(sample, |raw| raw.input.contains(char::is_numeric))
    {
        return None;
    }
    // Many integers under the name `label` are class ids.
    let is_scale =
        has_fractions || (values.len() > MAX_CLASSES && !is_named(name, &["label", "column"]));
    if !is_scale {
        return None;
    }
    Some(Target::new(
        TargetKind::Score,
        "the answers are numbers on a scale",
    ))
}

fn number(raw: &RawTarget) -> Option<f64> {
    parse_score(raw.texts.first()?)
}

fn is_rating(raw: &RawTarget) -> bool {
    number(raw).is_some_and(|value| value.fract() != 0.0) && !raw.input.contains(char::is_numeric)
}

fn is_in_input(raw: &RawTarget) -> bool {
    let Some(text) = raw.texts.first() else {
        return false;
    };
    raw.input
        .replace(',', ".")
        .contains(&text.replace(',', "."))
}
