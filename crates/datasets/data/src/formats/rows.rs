//! Represents the rows of any file format as JSON objects, and looks up fields by name or path.

use std::{borrow::Cow, io::BufRead as _};

use serde::Deserialize as _;
use serde_json::Value;
use tina_config::Repair;

use super::{
    backslashes::{escape_backslashes, looks_like_latex},
    conversation::last_answer,
    error::MalformedRow,
    object::{cell, json_value, object_of_line_as},
    reading::FileReading,
    text::{Text, checked},
};
use crate::{DataError, ReaderOptions};

pub use super::object::{Row, text};

/// An iterator over the rows of a file. Callers stop at the first error.
pub type Rows = Box<dyn Iterator<Item = Result<RawRow, DataError>>>;

/// A row as read from a file. JSON parsing is deferred, so that it can run in parallel.
#[derive(Clone, Debug)]
pub struct RawRow {
    number: usize,
    content: Content,
}

#[derive(Clone, Debug)]
enum Content {
    Json(Vec<u8>, &'static ReaderOptions),
    Ready(Result<Row, MalformedRow>),
}

impl RawRow {
    /// Creates a row from JSON text that will be parsed later.
    pub(crate) fn json(number: usize, mut text: Vec<u8>, how: &FileReading) -> Self {
        let options = how.options;
        if options.lenient_json && how.repairs.has(Repair::Backslashes) {
            if let Cow::Owned(escaped) = escape_backslashes(&text) {
                text = escaped;
            }
        } else if options.lenient_json
            && !how.repairs.has(Repair::JsonEscapes)
            && looks_like_latex(&text)
            && parse_as_written(&text, options).is_ok()
        {
            how.suspect(Repair::Backslashes, number);
        }
        let content = Content::Json(text, options);
        Self { number, content }
    }

    pub(crate) fn ready(number: usize, row: Result<Row, MalformedRow>) -> Self {
        let content = Content::Ready(row);
        Self { number, content }
    }

    /// Returns the row's number and the parsed row or an error. The number counts from 1, and is
    /// the line number or the position in a Parquet file or JSON list.
    pub fn parse(self) -> (usize, Result<Row, MalformedRow>) {
        let row = match self.content {
            Content::Ready(row) => row,
            Content::Json(text, options) if !options.lenient_json => {
                object_of_line_as(&text, options)
            }
            Content::Json(text, options) => parse_as_written(&text, options)
                .or_else(|_| parse_as_written(&escape_backslashes(&text), options)),
        };
        (self.number, row)
    }
}

fn parse_as_written(text: &[u8], options: &ReaderOptions) -> Result<Row, MalformedRow> {
    list_of_line(text, options).map_or_else(|| object_of_line_as(text, options), Ok)
}

/// Converts rows that are already parsed to [`RawRow`]s, numbered from 1.
pub(crate) fn numbered(rows: Vec<Row>) -> impl Iterator<Item = RawRow> {
    let rows = rows.into_iter().enumerate();
    rows.map(|(index, row)| RawRow::ready(index + 1, Ok(row)))
}

/// Reads one row per line, numbered from 1.
pub(crate) fn from_lines(
    input: Text,
    name: &str,
    is_skipped: fn(&[u8]) -> bool,
    read: impl Fn(usize, Vec<u8>) -> RawRow + 'static,
) -> Rows {
    let file = name.to_owned();
    let lines = (1..).zip(input.split(b'\n'));
    Box::new(lines.filter_map(move |(number, line)| match line {
        Ok(line) if is_skipped(&line) => None,
        Ok(line) => Some(Ok(read(number, line))),
        Err(error) => Some(Err(DataError::unreadable(&file, error))),
    }))
}

/// A text may begin like a comment, so formats of plain text skip only such lines.
pub(crate) fn is_empty(line: &[u8]) -> bool {
    line.trim_ascii().is_empty()
}

/// Returns the generated name of an unnamed column, given its zero-based index.
pub(crate) fn place_name(place: usize) -> String {
    format!("column_{}", place + 1)
}

/// Parses a line that contains a list instead of an object, such as `["1 + 1?", 2]`.
fn list_of_line(line: &[u8], options: &ReaderOptions) -> Option<Row> {
    let text = checked(line.trim_ascii()).ok()?;
    let text = text.strip_suffix(',').unwrap_or(text);
    if !text.starts_with('[') {
        return None;
    }
    let Ok(Value::Array(items)) = json_value(text, options) else {
        return None;
    };
    if !are_cells(&items) {
        return None;
    }
    let cells = items.into_iter().enumerate();
    Some(
        cells
            .map(|(place, cell)| (place_name(place), cell))
            .collect(),
    )
}

/// Returns whether a JSON list can be read as the cells of a table row. It must have at least two
/// values and no nested lists or objects.
pub(crate) fn are_cells(items: &[Value]) -> bool {
    items.len() > 1 && !items.iter().any(|item| item.is_array() || item.is_object())
}

/// Looks up a field by its exact name, or else by a nested path such as `extra.answer` or
/// `choices.0`. A path can descend into a string that contains a JSON object or list. A `*` stands
/// for all items of a list, and gives a list.
pub fn field<'a>(row: &'a Row, path: &str) -> Option<Cow<'a, Value>> {
    if let Some(value) = row.get(path) {
        return Some(marked_texts(row, value).map_or(Cow::Borrowed(value), Cow::Owned));
    }
    let steps: Vec<&str> = path.split('.').collect();
    let (first, rest) = steps.split_first()?;
    walk(row.get(*first)?, rest)
}

/// Converts doccano and spaCy span annotations (`[start, end, label]`) to a JSON object that lists
/// the annotated texts for each label. Texts make better targets than offsets, because a model can
/// learn to copy text but not to count characters.
fn marked_texts(row: &Row, spans: &Value) -> Option<Value> {
    let spans = spans.as_array().filter(|spans| !spans.is_empty())?;
    let text = row.get("text")?.as_str()?;
    let mut marked = Row::new();
    for span in spans {
        let (start, end, label) = <(usize, usize, &str)>::deserialize(span).ok()?;
        let part: String = text.chars().take(end).skip(start).collect();
        let texts = marked.entry(label).or_insert(Value::Array(Vec::new()));
        texts.as_array_mut()?.push(part.trim().into());
    }
    Some(Value::Object(marked).to_string().into())
}

fn walk<'a>(value: &'a Value, steps: &[&str]) -> Option<Cow<'a, Value>> {
    let Some((step, rest)) = steps.split_first() else {
        return Some(Cow::Borrowed(value));
    };
    match value {
        Value::Object(fields) => walk(fields.get(*step)?, rest),
        Value::Array(items) if *step == "*" => {
            let found = items.iter().filter_map(|item| walk(item, rest));
            Some(Cow::Owned(found.map(Cow::into_owned).collect()))
        }
        Value::Array(items) => walk(items.get(step.parse::<usize>().ok()?)?, rest),
        Value::String(text) if text.trim_start().starts_with(['{', '[']) => {
            let inner = cell(text)?;
            walk(&inner, steps).map(|found| Cow::Owned(found.into_owned()))
        }
        _ => None,
    }
}

/// Converts a value to question text. This is like [`text`], but also joins the items of a list.
pub fn question(value: &Value) -> Option<String> {
    let text = match value {
        Value::Array(items) => {
            let items: Option<Vec<String>> = items.iter().map(text).collect();
            items?.join(", ")
        }
        value => text(value)?,
    };
    (!text.trim().is_empty()).then_some(text)
}

/// Returns the acceptable answers in a value. The value may be a scalar, a list, a conversation
/// that ends with the answer, or an object with one-hot labels.
pub fn answers(value: &Value) -> Option<Vec<String>> {
    answers_as(value, &ReaderOptions::DEFAULT)
}

/// Like [`answers`], but with the given options.
pub(crate) fn answers_as(value: &Value, options: &ReaderOptions) -> Option<Vec<String>> {
    // SQuAD stores each answer as an object with its text and offset.
    let of_item = |item: &Value| match item.get("text") {
        Some(answer) if options.structured_answers => text(answer),
        _ => text(item),
    };
    let all = match (last_answer(value, options), value) {
        (Some(answer), _) => vec![answer],
        (None, Value::Array(rows)) if options.structured_answers && is_grid(rows) => {
            vec![value.to_string()]
        }
        (None, Value::Array(items)) => items.iter().map(of_item).collect::<Option<_>>()?,
        (None, Value::Object(labels)) if options.structured_answers => labelled(labels)?,
        (None, value) => vec![text(value)?],
    };
    let is_filled = |answer: &String| !answer.trim().is_empty();
    let filled: Vec<String> = all.into_iter().filter(is_filled).collect();
    (!filled.is_empty()).then_some(filled)
}

/// Returns whether a list is a two-dimensional array of numbers. Such an array is a single answer,
/// not a list of alternative answers.
fn is_grid(rows: &[Value]) -> bool {
    let has_numbers = |row: &Value| {
        row.as_array()
            .is_some_and(|row| !row.is_empty() && row.iter().all(Value::is_number))
    };
    !rows.is_empty() && rows.iter().all(has_numbers)
}

/// Returns the positive labels of an object in spaCy's format: `{"spam": 1.0, "ham": 0.0}`.
fn labelled(labels: &Row) -> Option<Vec<String>> {
    if labels.len() < 2 {
        return None;
    }

    let mut positive = Vec::new();
    for (name, value) in labels {
        if parse_binary_flag(value)? {
            positive.push(name.clone());
        }
    }
    Some(positive)
}

/// Returns `None` unless the value is a boolean, 0 or 1.
pub(crate) fn parse_binary_flag(value: &Value) -> Option<bool> {
    match value.as_f64() {
        Some(0.0) => Some(false),
        Some(1.0) => Some(true),
        _ => value.as_bool(),
    }
}

/// Converts a number or a numeric string to a float.
pub fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Number(number) => number.as_f64(),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    }
}

/// Formats a value for an error message, truncated to 80 characters.
pub(crate) fn shown(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(80) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_stand_for_the_texts_that_they_mark() {
        let row = r#"{"text": "Über Bern to Rome", "label": [[5, 9, "CITY"], [13, 17, "CITY"]], "grid": [[1, 2, 3]]}"#;
        let row: Row = serde_json::from_str(row).expect("a row");
        let found = |name: &str| field(&row, name).and_then(|value| text(&value));
        assert_eq!(
            found("label").as_deref(),
            Some(r#"{"CITY":["Bern","Rome"]}"#)
        );
        assert_eq!(found("grid"), None);
    }

    #[test]
    fn fields_are_found_by_name_or_by_path() {
        let row: Row = serde_json::from_str(
            r#"{"a": {"b": [1, {"c": "x"}]}, "a.b": 2, "d": null, "e": true}"#,
        )
        .expect("a row");
        let found = |path: &str| field(&row, path).and_then(|value| text(&value));
        assert_eq!(
            found("a.b").as_deref(),
            Some("2"),
            "a name comes before a path"
        );
        assert_eq!(found("e").as_deref(), Some("true"));
        assert_eq!(found("d"), None);
        let row: Row = serde_json::from_str(r#"{"a": {"b": [1, {"c": "x"}]}}"#).expect("a row");
        let found = |path: &str| field(&row, path).and_then(|value| text(&value));
        assert_eq!(found("a.b.0").as_deref(), Some("1"));
        assert_eq!(found("a.b.1.c").as_deref(), Some("x"));
        let row: Row =
            serde_json::from_str(r#"{"a": {"b": [1, {"c": "x"}], "j": "[{\"v\": \"7\"}]"}}"#)
                .expect("a row");
        let found = |path: &str| field(&row, path).and_then(|value| text(&value));
        assert_eq!(found("a.j.0.v").as_deref(), Some("7"), "JSON in a text");
        assert_eq!(
            field(&row, "a.b.*.c").as_deref(),
            Some(&serde_json::json!(["x"]))
        );
        let salad = serde_json::json!(["salt", "2 tomatoes"]);
        assert_eq!(question(&salad).as_deref(), Some("salt, 2 tomatoes"));
        assert_eq!(question(&serde_json::json!([])), None);
        for none in [
            "a",
            "a.j.1",
            "a.b.1.c.0",
            "a.x",
            "a.b.2",
            "a.b.x",
            "a.b.0.c",
            "",
        ] {
            assert_eq!(found(none), None, "{none}");
        }
    }
}
