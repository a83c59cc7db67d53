//! Reads a row's target in the form that [`tina_reward::task`] examines and writes, and merges the rows that
//! have the same input.

use std::collections::HashMap;

use serde_json::{Map, Value};
use tina_reward::{
    CommaStyle, ReferenceAnswer,
    task::{RawTarget, TaskName, join_tokens},
};

use super::{
    conversation::{last_answer, last_reply},
    fields::normalize_name,
};
use crate::{
    Example, ReaderOptions, RowFormat,
    formats::object::cell,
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
    cell(text).unwrap_or(value)
}

/// Returns the value of a row's target, or the name of the field that the row lacks.
pub(crate) fn value<'a>(row: &Row, format: &'a RowFormat) -> Result<Value, &'a str> {
    if !format.answer_fields.is_empty() {
        return Ok(Value::Object(of_several_fields(row, &format.answer_fields)));
    }
    let value = match field(row, &format.answer_field) {
        Some(value) => value,
        None if may_lack_target(format) => return Ok(Value::Null),
        None => return Err(&format.answer_field),
    };
    let reply = last_answer(&value, &ReaderOptions::DEFAULT);
    let value = parsed(reply.map_or_else(|| value.into_owned(), Value::from));
    let name = |value: Value| {
        let number = value
            .as_u64()
            .and_then(|number| usize::try_from(number).ok());
        let name = number.and_then(|number| format.label_names.get(number));
        name.map_or(value, |name| name.as_str().into())
    };
    Ok(match value {
        Value::Array(items) => items.into_iter().map(name).collect(),
        value => name(value),
    })
}

/// Returns the reasoning of a target that is a message, unless it is written in the message's text.
pub(crate) fn reasoning(row: &Row, format: &RowFormat) -> Option<String> {
    last_reply(&*field(row, &format.answer_field)?, format.options)?.reasoning
}

/// Whether a row without the answer's field has no entities or labels, as annotation tools mean it.
pub(crate) fn may_lack_target(format: &RowFormat) -> bool {
    format.answer_fields.is_empty()
        && matches!(format.task, Some(TaskName::Entities | TaskName::Labels))
}

/// Collects fields into an object. A row may lack any of them.
fn of_several_fields(row: &Row, names: &[String]) -> Map<String, Value> {
    let entry = |name: &String| {
        let value = parsed(field(row, name)?.into_owned());
        let is_empty = value.is_null() || value.as_str().is_some_and(|text| text.trim().is_empty());
        (!is_empty).then(|| (name.clone(), value))
    };
    names.iter().filter_map(entry).collect()
}

/// Combines a target's value with the rest of what a task may need to read it.
pub(crate) fn raw(
    row: &Row,
    format: &RowFormat,
    value: Value,
    texts: Vec<String>,
    input: &str,
) -> RawTarget {
    // Tags may also mark the answer to a question in its context.
    let count = value.as_array().map(Vec::len);
    let inputs = [&format.question_field]
        .into_iter()
        .chain(&format.parts.contexts);
    let lists = inputs.map(|name| tokens(row, name).unwrap_or_default());
    RawTarget {
        reasoning: reasoning(row, format),
        tokens: lists
            .min_by_key(|list| Some(list.len()) != count)
            .unwrap_or_default(),
        value,
        texts,
        input: input.to_owned(),
    }
}

/// Merges examples that have the same prompt into the first of them.
pub(crate) fn merge(examples: Vec<Example>, task: TaskName, comma: CommaStyle) -> Vec<Example> {
    let mut places: HashMap<Vec<String>, usize> = HashMap::new();
    let mut merged: Vec<(Example, Vec<ReferenceAnswer>)> = Vec::new();
    for example in examples {
        let turns = example.earlier.iter().map(|turn| turn.text().to_owned());
        let key = turns.chain([example.prompt.clone()]).collect();
        let place = *places.entry(key).or_insert(merged.len());
        match merged.get_mut(place) {
            Some((_, others)) => others.push(example.answer),
            None => merged.push((example, Vec::new())),
        }
    }
    let finish = |(mut example, others): (Example, Vec<ReferenceAnswer>)| {
        if !others.is_empty() {
            let all = [&example.answer]
                .into_iter()
                .chain(&others)
                .flat_map(ReferenceAnswer::each);
            let texts = all
                .map(|one| one.text().to_owned())
                .filter(|text| !text.is_empty());
            example.answer = ReferenceAnswer::any_of(&task.task().merge(texts.collect()), comma);
        }
        example
    };
    merged.into_iter().map(finish).collect()
}

#[cfg(test)]
mod tests;
