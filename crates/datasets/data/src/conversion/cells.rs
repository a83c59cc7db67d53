//! Reads cells that hold a text as tokens or sentences, or a structure as a text.

use serde_json::Value;
use tina_config::Repair;
use tina_reward::task::{TaskName, join_tokens};

use crate::{
    ReaderOptions, RowFormat,
    formats::{
        field_names::normalize_name,
        object::{cell, typed_cell},
    },
    looks::mostly,
    rows::{Row, field, question, text},
};

/// Names of fields that hold a text as a list of its tokens.
const TOKEN_FIELDS: [&str; 3] = ["tokens", "words", "token"];

/// Under any other name, a list of single words counts as tokens from this length on.
const MIN_TOKENS: usize = 5;

/// Returns the tokens of a field that holds a text as a list of tokens.
pub fn tokens(row: &Row, name: &str) -> Option<Vec<String>> {
    // A text without a bracket holds no list. Most rows end here, before the slower checks.
    let text_of_field = row.get(name).and_then(Value::as_str);
    if text_of_field.is_some_and(|text| !text.contains(['[', '(', '{'])) {
        return None;
    }
    let value = parsed(field(row, name)?.into_owned());
    let items = value.as_array().filter(|items| !items.is_empty())?;
    let items: Vec<String> = items.iter().map(text).collect::<Option<_>>()?;
    let are_words = items.len() >= MIN_TOKENS && !items.iter().any(|item| item.contains(' '));
    let is_named = TOKEN_FIELDS.contains(&&*normalize_name(name));
    (are_words || is_named || is_beside_tags(row, name)).then_some(items)
}

/// Returns a field as the text that a task's prompt has. Tokens and sentences are joined, and a
/// structure, such as the triples to describe, is written as JSON.
pub fn input_text(row: &Row, name: &str) -> Option<String> {
    if let Some(tokens) = tokens(row, name) {
        return Some(join_tokens(&tokens));
    }
    let value = field(row, name)?;
    let listed = value
        .as_str()
        .and_then(cell)
        .and_then(|list| sentences(&list));
    let is_filled = value.as_array().is_some_and(|items| !items.is_empty()) || value.is_object();
    listed
        .or_else(|| sentences(&value))
        .or_else(|| question(&value))
        .or_else(|| is_filled.then(|| value.to_string()))
}

/// Like [`input_text`], but a string stays as it is, unless something says that it holds a list: its
/// column's name, a task that tags tokens, or `data.repairs`.
pub(crate) fn prompt_text(row: &Row, name: &str, format: &RowFormat) -> Option<String> {
    let may_hold_list = format.repairs.has(Repair::Literals)
        || format.task == Some(TaskName::Entities)
        || TOKEN_FIELDS.contains(&&*normalize_name(name));
    let value = field(row, name)?;
    if value.is_string() && !may_hold_list {
        return question(&value);
    }
    input_text(row, name)
}

/// Joins a text that a dataset stores as a list of sentences.
fn sentences(value: &Value) -> Option<String> {
    let items: Vec<String> = value.as_array()?.iter().map(text).collect::<Option<_>>()?;
    let items: Vec<&str> = items.iter().map(|item| item.trim()).collect();
    (!items.is_empty() && mostly(&items, |item| item.ends_with(['.', '!', '?'])))
        .then(|| items.join(" "))
}

/// Whether another field of the row is a list of the same length, as tags are for their tokens.
fn is_beside_tags(row: &Row, name: &str) -> bool {
    let length = |value: &Value| value.as_array().map(Vec::len);
    let own = row.get(name).and_then(length);
    let mut others = row.iter().filter(|(other, _)| *other != name);
    own.is_some() && others.any(|(_, value)| length(value) == own)
}

/// Parses a text that holds a JSON or Python literal. Any other value is returned unchanged.
pub fn parsed(value: Value) -> Value {
    parsed_as(value, &ReaderOptions::DEFAULT)
}

/// Like [`parsed`], but with the given options.
pub(crate) fn parsed_as(value: Value, options: &ReaderOptions) -> Value {
    let Some(text) = value.as_str() else {
        return value;
    };
    // A chat model's JSON is often in a code fence.
    // OpenAI's legacy format ended each completion with a stop word.
    let text = text.trim().trim_end_matches("END");
    let fenced = text
        .trim()
        .strip_suffix("```")
        .and_then(|text| text.strip_prefix("```"));
    let text = fenced.map_or(text, |text| text.trim_start_matches("json"));
    typed_cell(text, options).unwrap_or(value)
}
