//! The first rows of a dataset, with what is known about their columns.

use serde_json::Value;
use tina_data::{
    Fields, FirstRows, Parts, Repairs, RowFormat, Source, first_rows_up_to,
    looks::mostly,
    parsed,
    rows::{Row, field},
};

use crate::{
    DetectError, Request,
    guess::profile::{self, Column},
};

/// The number of rows that are read to describe the columns. In a file that is sorted by label, the
/// first hundred would all have the same one.
const READ_ROWS: usize = 5_000;
/// The number of these rows that are examined, at even distances.
const EXAMINED_ROWS: usize = 400;
/// The number of rows from which the layout of the columns is detected, as in training.
pub(crate) const LAYOUT_ROWS: usize = 100;
/// The size in bytes from which a cell may be a stray one, such as a pasted file.
const HUGE_CELL: usize = 256 << 10;

pub(crate) struct Table {
    pub(crate) rows: Vec<Row>,
    /// The names of the fields, and those that a config without any would read.
    pub(crate) fields: Fields,
    pub(crate) columns: Vec<Column>,
    /// What the reader had to say about the file.
    pub(crate) warnings: Vec<String>,
}

impl Table {
    pub(crate) fn read(source: &Source, repairs: Repairs) -> Result<Self, DetectError> {
        let FirstRows { rows, warnings } = first_rows(source, repairs, READ_ROWS)?;
        let first = rows[..rows.len().min(LAYOUT_ROWS)].to_vec();
        let every = rows.len().div_ceil(EXAMINED_ROWS).max(1);
        // An odd distance doesn't pick just one of two labels that take turns.
        let examined: Vec<Row> = rows.into_iter().step_by(every | 1).collect();
        let fields = Fields::from_rows(&first);
        Ok(Self {
            columns: profile::columns(&examined, &fields.names),
            rows: first,
            fields,
            warnings,
        })
    }

    /// Keeps the earlier turns from being chosen for another role, if the rows have a question that follows
    /// them. The reader adds them to the prompt as messages.
    pub(crate) fn set_history_aside(&mut self, request: &Request) {
        let parts = Parts::detect(&self.rows, &self.fields.names, &RowFormat::default());
        let (Some(history), Some(_)) = (parts.history, &self.fields.question) else {
            return;
        };
        let mut given = request.question.iter().chain(&request.answer);
        if !given.any(|names| names.contains(&history)) {
            self.columns
                .retain(|column| column.path.split('.').next() != Some(&history));
        }
    }

    pub(crate) fn column(&self, path: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.path == path)
    }

    /// Returns the values of a field that aren't null. A string that holds JSON is parsed.
    pub(crate) fn values(&self, path: &str) -> Vec<Value> {
        let values = self.rows.iter().filter_map(|row| field(row, path));
        let filled = values.filter(|value| !value.is_null());
        filled.map(|value| parsed(value.into_owned())).collect()
    }

    /// Whether more than half of the rows have a value in this field.
    pub(crate) fn has(&self, path: &str) -> bool {
        let has_value = |row: &&Row| field(row, path).is_some_and(|value| !value.is_null());
        2 * self.rows.iter().filter(has_value).count() > self.rows.len()
    }

    /// Returns the column with conversations that await the model's reply. It is the whole prompt,
    /// whatever parts of it other columns repeat.
    pub(crate) fn open_conversations(&self) -> Option<&Column> {
        let awaits_reply = |value: &Value| {
            let last = value.as_array().and_then(|messages| messages.last());
            last.is_some_and(|message| message["role"] == "user")
        };
        let has_them = |column: &&Column| {
            let values = self.values(&column.path);
            self.has(&column.path) && mostly(&values, awaits_reply)
        };
        let is_named = |column: &&Column| {
            column
                .name
                .has("prompt message conversation input query question")
        };
        self.columns.iter().filter(is_named).find(has_them)
    }

    /// Whether the field holds lists of messages.
    pub(crate) fn has_messages(&self, path: &str) -> bool {
        self.values(path).iter().any(|value| value[0].is_object())
    }
}

/// Returns up to `count` of the dataset's first rows. If only a few of them have a huge cell, those
/// are left out, because they would dominate both the statistics and the time to compute them.
pub(crate) fn first_rows(
    source: &Source,
    repairs: Repairs,
    count: usize,
) -> Result<FirstRows, DetectError> {
    let mut first = first_rows_up_to(&source.files()?, repairs, count)?;
    let is_usual = |row: &Row| !row.values().any(has_huge_text);
    if 2 * first.rows.iter().filter(|row| is_usual(row)).count() > first.rows.len() {
        first.rows.retain(is_usual);
    }
    Ok(first)
}

fn has_huge_text(value: &Value) -> bool {
    match value {
        Value::String(text) => text.len() >= HUGE_CELL,
        Value::Array(items) => items.iter().any(has_huge_text),
        Value::Object(fields) => fields.values().any(has_huge_text),
        _ => false,
    }
}
