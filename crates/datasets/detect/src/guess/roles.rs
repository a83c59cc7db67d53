//! Chooses the input and the target among a dataset's columns. Each column gets a score for either
//! role from its name, its kind of values and its place, and the best pair wins.

use super::{
    profile::{Column, ValueType},
    targets::{self, Candidate},
};

/// The number of best inputs for which targets are scored.
const TRIED_INPUTS: usize = 3;
/// A target with a lower score is taken only if there is no other.
const MIN_TARGET_SCORE: f64 = 1.3;
/// A column whose score is this close to the best one is mentioned as an alternative.
pub(super) const RIVAL_MARGIN: f64 = 1.2;

/// What the user has chosen, as paths of columns.
#[derive(Clone, Copy, Default)]
pub(crate) struct Given<'a> {
    pub(crate) input: Option<&'a str>,
    pub(crate) targets: &'a [String],
}

/// The columns that are trained on.
pub(crate) struct Roles<'a> {
    /// The main input.
    pub(crate) input: &'a Column,
    /// One column, or several that form the target together. It is empty if none suits.
    pub(crate) targets: Vec<&'a Column>,
    /// The columns that would have suited nearly as well as the target.
    pub(crate) rivals: Vec<&'a Column>,
    /// The columns that would have suited nearly as well as the input.
    pub(crate) rival_inputs: Vec<&'a Column>,
}

/// Returns the best input with its target, or `None` if no column can be an input.
pub(crate) fn choose<'a>(columns: &'a [Column], given: Given<'_>) -> Option<Roles<'a>> {
    let mut inputs = ranked_inputs(columns, given);
    let own_scores: Vec<(&Column, f64)> = inputs
        .iter()
        .map(|input| (input.column, input.score))
        .collect();
    inputs.truncate(if given.targets.is_empty() {
        TRIED_INPUTS
    } else {
        1
    });
    for input in &mut inputs {
        input.candidates = targets::candidates(input.column, columns);
        input.score += input.candidates.first().map_or(0.0, |best| best.score);
    }
    // `max_by` returns the last of equal scores, and a tie should go to the better input.
    let input = inputs
        .into_iter()
        .rev()
        .max_by(|a, b| a.score.total_cmp(&b.score))?;

    let is_chosen = |column: &Column| column.path == input.column.path;
    let (_, own_score) = own_scores.iter().find(|(column, _)| is_chosen(column))?;
    let is_close = |(column, score): &&(&Column, f64)| {
        !is_chosen(column) && score + RIVAL_MARGIN >= *own_score
    };
    let mut roles = Roles {
        rival_inputs: own_scores
            .iter()
            .filter(is_close)
            .map(|(column, _)| *column)
            .collect(),
        input: input.column,
        targets: Vec::new(),
        rivals: Vec::new(),
    };
    if let Some(best) = input.candidates.first()
        && (best.score >= MIN_TARGET_SCORE || input.candidates.len() == 1)
    {
        roles.targets = best.columns.clone();
        roles.rivals = rivals(best, &input.candidates);
    }
    Some(roles)
}

/// A column that may be the input, with the targets that would suit it.
struct ScoredInput<'a> {
    column: &'a Column,
    score: f64,
    candidates: Vec<Candidate<'a>>,
}

/// Returns the possible inputs, the best first and still without targets.
fn ranked_inputs<'a>(columns: &'a [Column], given: Given<'_>) -> Vec<ScoredInput<'a>> {
    let mut inputs = Vec::new();
    for column in columns {
        if given.targets.contains(&column.path) {
            continue;
        }
        let score = match given.input {
            Some(path) if path == column.path => Some(0.0),
            Some(_) => None,
            None => input_score(column, columns),
        };
        if let Some(score) = score {
            inputs.push(ScoredInput {
                column,
                score,
                candidates: Vec::new(),
            });
        }
    }

    inputs.sort_by(|a, b| b.score.total_cmp(&a.score));
    inputs
}

fn rivals<'a>(best: &Candidate<'a>, candidates: &[Candidate<'a>]) -> Vec<&'a Column> {
    let is_close = |other: &&Candidate<'_>| {
        other.columns.len() == 1 && other.score + RIVAL_MARGIN >= best.score
    };
    let close = candidates
        .iter()
        .filter(is_close)
        .map(|other| other.columns[0]);
    close
        .filter(|rival| !best.columns.iter().any(|own| own.overlaps(rival)))
        .collect()
}

/// Scores a column as the main input. Returns `None` if it can't be one.
fn input_score(column: &Column, columns: &[Column]) -> Option<f64> {
    let name = &column.name;
    let mut score = match column.value_type {
        _ if column.share_with_text() < 0.5 => return None,
        _ if columns
            .iter()
            .any(|outer| outer.has_dialogues && column.is_within(outer)) =>
        {
            return None;
        }
        ValueType::Text => 2.0,
        ValueType::Structure if column.has_dialogues => 2.5,
        ValueType::Phrase => 0.5,
        ValueType::Structure => -1.5,
        ValueType::Label | ValueType::Id if name.input_weight() >= 2.0 || name.is("text") => -3.0,
        _ => return None,
    };
    score += name.input_weight() - 0.15 * name.target_weight();
    score -= 5.0 * (1.0 - column.share_with_text());
    let is_text =
        |other: &&Column| other.value_type == ValueType::Text && !other.name.is_metadata();
    let most = columns
        .iter()
        .filter(is_text)
        .map(|other| other.volume)
        .max();
    score += column.volume as f64 / most.unwrap_or(0).max(column.volume) as f64;
    // Tables usually start with the input, even if the target is longer.
    if columns
        .iter()
        .find(is_text)
        .is_some_and(|first| first.path == column.path)
    {
        score += 1.1;
    }
    if name.is_metadata() {
        score -= 4.0;
    }
    // A text in a list is more often a part of the target, above all if the list's name says so.
    if column.enclosing_list().is_some() {
        score -= 0.7 + name.target_weight();
    }
    Some(score)
}
