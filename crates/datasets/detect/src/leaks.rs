//! Warns about columns of the prompt that are likely to give the answer away (target leakage).

use std::collections::HashSet;

use crate::{
    columns::Columns,
    guess::profile::Column,
    kind::occurs_in,
    table::Table,
    traces::{is_trace, is_worked_solution},
};

/// Words in the names of columns from which the model is meant to pick the answer.
pub(crate) const CHOICES: &str = "option choice candidate ending";
/// With fewer rows for each label, two columns may agree by chance.
const MIN_ROWS_PER_LABEL: usize = 10;

/// `placeholders` are the columns that the user's instruction names.
pub(crate) fn warnings(table: &Table, columns: &Columns, placeholders: &[String]) -> Vec<String> {
    let is_for_checker = columns
        .target
        .as_ref()
        .is_some_and(|target| target.kind.is_for_checker());
    let (Some(answer), false) = (table.column(&columns.answer), is_for_checker) else {
        return Vec::new();
    };
    let passages = columns.default_contexts(table);

    let mut warnings = Vec::new();
    for column in &table.columns {
        let name = &column.path;
        let is_prompted =
            columns.prompt_fields().any(|own| own == name) || placeholders.contains(name);
        if !is_prompted || column.overlaps(answer) {
            continue;
        }
        // An extraction task's answer is in its input on purpose.
        let is_only_input = *name == columns.question && columns.prompt_fields().count() == 1;
        let is_input = is_only_input
            || passages.contains(name)
            || column.name.input_weight() > 0.0
            || column.name.has(CHOICES);

        let reason = if is_trace(column) && !is_only_input {
            "it looks like a reasoning trace"
        } else if is_worked_solution(column) && !is_only_input && answer.shares_words_with(column) {
            "it looks like a worked solution"
        } else if !is_input && states_answer(column, answer) {
            "it contains the answer in most rows"
        } else if !is_input && renames_labels(column, answer) {
            "each of its values stands for one answer"
        } else {
            continue;
        };
        warnings.push(format!(
            "warning: {name:?} is part of the prompt, and is likely to give the answer away, because \
             {reason}; --question and --answer together select the columns"
        ));
    }
    warnings
}

/// A text that lists all labels contains the answer too, but then also that of another row.
fn states_answer(column: &Column, answer: &Column) -> bool {
    column.mostly_with(answer, |text, own| {
        let mut others = answer.cells.iter().filter(|other| *other != own).take(3);
        occurs_in(own, text) && !others.all(|other| occurs_in(other, text))
    })
}

fn renames_labels(column: &Column, answer: &Column) -> bool {
    let pairs: HashSet<_> = column.cells.iter().zip(&answer.cells).collect();
    let labels = answer.values.len();
    (2..=answer.cells.len() / MIN_ROWS_PER_LABEL).contains(&labels)
        && column.values.len() == labels
        && pairs.len() == labels
}
