//! Chooses the columns of a table of features, whose rows have numbers and categories instead of a
//! text.

use super::profile::{Column, ValueType};
use crate::table::Table;

/// The weight of names such as `label` and `class`. Weaker ones, such as `credit_score`, are as often
/// those of features.
pub(super) const TARGET_NAME: f64 = 4.0;

/// Returns the columns that suit as the target: those that are named like one, or else all that hold
/// classes. `inputs` are the columns that the user has chosen as the question.
pub(crate) fn targets(columns: &[Column], inputs: &[String]) -> Vec<String> {
    let free = || {
        columns
            .iter()
            .filter(|column| !inputs.contains(&column.path))
    };
    let named = paths(free().filter(|column| column.name.target_weight() >= TARGET_NAME));
    if named.is_empty() {
        paths(
            free().filter(|column| matches!(column.value_type, ValueType::Label | ValueType::Flag)),
        )
    } else {
        named
    }
}

/// Whether a table is about predicting this column. A number beside lists is more often the goal of
/// a puzzle, such as Countdown.
pub(crate) fn is_predicted(table: &Table, target: &str) -> bool {
    let is_amount = table
        .column(target)
        .is_some_and(|column| column.value_type == ValueType::Amount);
    !is_amount || !table.columns.iter().any(|column| column.has_lists)
}

/// Returns all columns that the target can be learned from.
pub(crate) fn inputs(columns: &[Column], targets: &[String]) -> Vec<String> {
    // An object's fields are columns of their own, so the object would repeat them.
    let is_object = |column: &Column| columns.iter().any(|inner| inner.is_within(column));
    let is_target = |column: &Column| {
        let mut own = columns.iter().filter(|other| targets.contains(&other.path));
        own.any(|target| target.overlaps(column))
    };
    // In a sorted table, a row number would give away the class.
    paths(columns.iter().filter(|column| {
        column.value_type != ValueType::Id && !is_object(column) && !is_target(column)
    }))
}

fn paths<'a>(columns: impl Iterator<Item = &'a Column>) -> Vec<String> {
    columns.map(|column| column.path.clone()).collect()
}
