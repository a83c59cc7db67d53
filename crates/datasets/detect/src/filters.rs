//! Finds the rows that aren't meant for training: those of a test split, and replies that are
//! marked as bad.

use std::collections::BTreeSet;

use serde_json::Value;
use tina_data::rows;

use crate::{
    guess::profile::{Column, ValueType},
    splits::Split,
    table::Table,
};

/// Names of columns that say whether a reply is a good one.
const RATINGS: [&str; 6] = [
    "label",
    "kto_tag",
    "thumbs_up",
    "good",
    "is_good",
    "preferred",
];

/// A column that says to which split each row belongs.
pub(crate) struct SplitColumn {
    pub(crate) path: String,
    /// The names of the splits in the first rows.
    pub(crate) names: BTreeSet<String>,
    /// The condition for the training rows.
    pub(crate) training: String,
}

/// Returns the condition for the rows whose field at `path` is one of `names`.
pub(crate) fn has_one_of(path: &str, names: impl IntoIterator<Item = String>) -> String {
    format!("{path} in {}", Value::from_iter(names))
}

/// Returns `None` unless some of the rows are for training.
pub(crate) fn split_column(table: &Table, answer: &str) -> Option<SplitColumn> {
    let is_split = |value: &String| !value.contains(' ') && Split::from_name(value).is_some();
    let has_splits = |column: &&Column| {
        // Ids such as `train_17` mention a split too, but they don't recur.
        let recurs = matches!(column.value_type, ValueType::Label | ValueType::Constant);
        let is_named = column.name.has("split set subset partition");
        recurs && (is_named || column.values.len() > 1) && column.values.iter().all(is_split)
    };
    let mut others = table.columns.iter().filter(|column| column.path != answer);
    let column = others.find(has_splits)?;

    let names = BTreeSet::from_iter(column.values.iter().cloned());
    let is_training = |name: &&String| Split::from_name(name) == Some(Split::Train);
    let training = Vec::from_iter(names.iter().filter(is_training).cloned());
    (!training.is_empty()).then(|| SplitColumn {
        path: column.path.clone(),
        names,
        training: has_one_of(&column.path, training),
    })
}

/// Returns the condition for the rows that are marked as good, if the answers are replies with a
/// thumb up or down.
pub(crate) fn good_replies(table: &Table, answer: &str) -> Option<String> {
    let reply = table.column(answer)?;
    let is_rating = |column: &&Column| {
        column.value_type == ValueType::Flag
            && RATINGS.contains(&&*column.path.to_lowercase().replace(' ', "_"))
    };
    let name = &table.columns.iter().find(is_rating)?.path;
    if !reply.name.is("completion response reply output") && !reply.has_dialogues || name == answer
    {
        return None;
    }
    let is_good =
        |value: &&Value| rows::text(value).is_some_and(|text| text.starts_with(['1', 't', 'T']));
    let mut ratings = table.rows.iter().filter_map(|row| row.get(name));
    Some(format!("{name} == {}", ratings.find(is_good)?))
}
