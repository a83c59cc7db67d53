//! Chooses the columns of a table of features, whose rows have numbers and categories instead of a
//! text.

use super::profile::{Column, Kind};

/// The weight of names such as `label` and `class`. Weaker ones, such as `credit_score`, are as often
/// those of features.
const TARGET_NAME: f64 = 4.0;

/// Returns the columns that suit as the target: those that are named like one, or else all that hold
/// classes. `inputs` are the columns that the user has chosen as the question.
pub(super) fn targets(columns: &[Column], inputs: &[String]) -> Vec<String> {
    let free = || {
        columns
            .iter()
            .filter(|column| !inputs.contains(&column.path))
    };
    let named = paths(free().filter(|column| column.name.target_weight() >= TARGET_NAME));
    if named.is_empty() {
        paths(free().filter(|column| matches!(column.kind, Kind::Label | Kind::Flag)))
    } else {
        named
    }
}

/// Returns all columns that the target can be learned from.
pub(super) fn inputs(columns: &[Column], targets: &[String]) -> Vec<String> {
    // An object's fields are columns of their own, so the object would repeat them.
    let is_object = |column: &Column| columns.iter().any(|inner| inner.is_within(column));
    let is_target = |column: &Column| {
        let mut own = columns.iter().filter(|other| targets.contains(&other.path));
        own.any(|target| target.overlaps(column))
    };
    // In a sorted table, a row number would give away the class.
    paths(
        columns
            .iter()
            .filter(|column| column.kind != Kind::Id && !is_object(column) && !is_target(column)),
    )
}

fn paths<'a>(columns: impl Iterator<Item = &'a Column>) -> Vec<String> {
    columns.map(|column| column.path.clone()).collect()
}
