//! Reads a row's target in the form that [`tina_reward::task`] examines and writes.

use serde_json::{Map, Value};
use tina_config::Repair;
use tina_reward::task::{RawTarget, TaskName};

use super::cells::{parsed_as, tokens};
use crate::{
    ReaderOptions, RowFormat,
    formats::conversation::{last_answer, last_reply},
    rows::{Row, field},
};

/// Returns the value of a row's target, or the name of the field that the row lacks.
pub(crate) fn value<'a>(row: &Row, format: &'a RowFormat) -> Result<Value, &'a str> {
    if !format.answer_fields.is_empty() {
        return Ok(Value::Object(of_several_fields(row, format)));
    }
    let value = match field(row, &format.answer_field) {
        Some(value) => value,
        None if may_lack_target(format) => return Ok(Value::Null),
        None => return Err(&format.answer_field),
    };
    let reply = last_answer(&value, &ReaderOptions::DEFAULT);
    let value = parsed_as(
        reply.map_or_else(|| value.into_owned(), Value::from),
        format.options,
    );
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

/// Returns the target if it is a string that its task takes as it is, although it may look like a list.
pub(crate) fn unparsed(row: &Row, format: &RowFormat) -> Option<Value> {
    let is_plain = format.task == Some(TaskName::Answer) && format.answer_fields.is_empty();
    if !is_plain || format.repairs.has(Repair::Literals) {
        return None;
    }
    let value = field(row, &format.answer_field)?;
    let text = value.as_str()?;
    // SQuAD's object has no answers if the question is unanswerable.
    (!text.contains("answer_start")).then(|| text.into())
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
fn of_several_fields(row: &Row, format: &RowFormat) -> Map<String, Value> {
    let entry = |name: &String| {
        let value = parsed_as(field(row, name)?.into_owned(), format.options);
        let is_empty = value.is_null() || value.as_str().is_some_and(|text| text.trim().is_empty());
        (!is_empty).then(|| (name.clone(), value))
    };
    format.answer_fields.iter().filter_map(entry).collect()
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

#[cfg(test)]
mod tests;
