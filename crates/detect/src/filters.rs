//! Finds the rows that aren't meant for training: those of a test split, and replies that are
//! marked as bad.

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

/// Returns the condition for the training rows, if a column says to which split each row belongs.
pub(crate) fn training_rows(table: &Table, answer: &str) -> Option<String> {
    let is_split = |value: &String| !value.contains(' ') && Split::from_name(value).is_some();
    let has_splits = |column: &&Column| {
        // Ids such as `train_17` mention a split too, but they don't recur.
        let recurs = matches!(column.value_type, ValueType::Label | ValueType::Constant);
        let is_named = column.name.has("split set subset partition");
        recurs && (is_named || column.values.len() > 1) && column.values.iter().all(is_split)
    };
    let mut others = table.columns.iter().filter(|column| column.path != answer);
    let column = others.find(has_splits)?;
    let is_training = |value: &&str| Split::from_name(value) == Some(Split::Train);
    let values = column.values.iter().map(String::as_str);
    let mut values: Vec<&str> = values.filter(is_training).collect();
    values.sort_unstable();
    (!values.is_empty()).then(|| format!("{} in {}", column.path, Value::from(values)))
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
