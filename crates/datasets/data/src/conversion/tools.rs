//! Reads function-calling datasets in any common format, and converts each row to chat messages and
//! reference tool calls.
//!
//! - [`ToolList`] (in `list`) parses tool definitions in the formats of OpenAI, MCP and others.
//! - `messages` parses conversations with tool calls and results, and `parts` flattens multi-part
//!   messages.
//! - `schema` validates arguments against a function's JSON schema.
//! - [`ToolReader`] combines these to read the rows of a source.

mod error;
mod list;
mod messages;
mod parts;
mod schema;

use std::{
    borrow::Cow,
    collections::HashMap,
    hash::{Hash, Hasher},
    sync::{Arc, Mutex, PoisonError},
};

use messages::{Dialogue, TargetResponse, are_calls, message_text, up_to_call};
use serde_json::Value;
use tina_config::RunConfig;
use tina_model_files::ChatMessage;

use super::{padding::without_padding, traces::reasoning_of};
use crate::{
    DataError, ReaderOptions,
    formats::{
        conversation::main_keys,
        object::{cell, typed_cell},
    },
    rows::{Row, field, text},
};

pub use error::{ToolError, ToolListError};
pub use list::ToolList;

/// Names of the field with a row's tool definitions.
const TOOLS: [&str; 3] = ["tools", "functions", "function"];
/// Fallback names of the conversation field and of the answer field, for rows that lack the
/// configured fields.
const QUESTIONS: [&str; 16] = [
    "messages",
    "conversations",
    "conversation",
    "contents",
    "query",
    "question",
    "prompt",
    "user_prompt",
    "user_query",
    "user_request",
    "user_input",
    "utterance",
    "request",
    "instruction",
    "user",
    "input",
];
const ANSWERS: [&str; 4] = ["answers", "answer", "ground_truth", "output"];
/// Names of the field with the system message.
const SYSTEM: [&str; 3] = ["system", "system_instruction", "systemInstruction"];
/// Maximum number of cached tool lists. This bounds memory use if every row has its own tools.
const MAX_LISTS: usize = 256;

/// A function-calling conversation, up to the point where the model responds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolChat {
    /// The tool definitions, shared between rows that have the same tools.
    pub tools: Arc<ToolList>,
    pub messages: Vec<ChatMessage>,
}

impl Hash for ToolChat {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.tools.text().hash(state);
        self.messages.hash(state);
    }
}

/// A parsed function-calling row.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ToolRow {
    pub(crate) chat: ToolChat,
    /// The reference answer, which is either tool calls as JSON or plain text.
    pub(crate) answer: Option<String>,
    /// The reasoning that leads to the answer, unless that has it in its own text.
    pub(crate) reasoning: Option<String>,
    pub(crate) has_calls: bool,
}

/// Reads function-calling rows.
#[derive(Clone, Debug, Default)]
pub struct ToolReader {
    /// The default tools, for rows that don't define their own.
    pub(super) given: Arc<ToolList>,
    pub(super) known: Arc<Mutex<HashMap<String, Arc<ToolList>>>>,
    /// Whether the run has a reward that scores tool calls, or `None` if there is no config yet.
    /// Such a reward can't score a text response to a tool result. A conversation that ends with
    /// such a response is therefore truncated, so that its last tool call becomes the target.
    pub(super) rewards_calls: Option<bool>,
    pub(super) options: &'static ReaderOptions,
    /// See [`crate::RowFormat::is_padded`].
    pub(super) is_padded: bool,
}

impl ToolList {
    /// Converts an answer that a user supplied to a reference answer, which is either tool calls as
    /// JSON or plain text.
    ///
    /// # Errors
    /// Fails if a call doesn't match these tool definitions.
    pub fn reference(&self, answer: &Value) -> Result<String, ToolError> {
        // Anthropic and Gemini clients put tool calls among the content parts of a message.
        let turns = parts::plain(&serde_json::json!({"content": answer}));
        let answer = turns
            .last()
            .and_then(|turn| turn.get("tool_calls"))
            .unwrap_or(answer);
        let text = answer.as_str().map(str::trim).unwrap_or_default();
        let is_name = |name: &str| {
            !name.is_empty()
                && !name.contains(char::is_whitespace)
                && !name.starts_with(['[', '<', '{'])
        };
        // Users type calls as `name(argument="value")`, one per line. A malformed call must be
        // rejected, so that it doesn't become a plain-text training target.
        let is_typed =
            text.ends_with(')') && text.split_once('(').is_some_and(|(name, _)| is_name(name));
        let listed = Value::from(format!("[{}]", text.replace(")\n", "), ")));
        match TargetResponse::read(
            if is_typed { &listed } else { answer },
            self,
            &ReaderOptions::DEFAULT,
        )? {
            Some(TargetResponse::Text(_)) if is_typed => Err(ToolError::AnswerNotACall),
            Some(answer) => answer.check(self).map(|()| answer.into_reference(self)),
            None if answer.is_string() => Ok(String::new()),
            None => Err(ToolError::AnswerOfWrongType),
        }
    }
}

impl ToolReader {
    /// Returns a reader if the config defines tools or has a tool call reward.
    pub(crate) fn from_config(config: &RunConfig) -> Result<Option<Self>, DataError> {
        let given = ToolList::from_config(config)?;
        let wanted = config.has_tool_call_reward() || given.is_some();
        Ok(wanted.then(|| Self {
            rewards_calls: Some(config.has_tool_call_reward()),
            ..Self::with(given.unwrap_or_default())
        }))
    }

    /// Creates a reader with default tools for rows that don't define their own.
    pub fn with(given: ToolList) -> Self {
        Self {
            given: Arc::new(given),
            ..Self::default()
        }
    }

    /// JSON that was converted from a table keeps the padding, so that is removed whatever the file's format.
    fn content(&self, value: &Value, tools: &ToolList) -> Value {
        if self.options.whole_rows {
            return without_padding(value.clone(), tools);
        }
        value.clone()
    }

    /// A message's own content, such as a tool's result, means its nulls unless the file is padded.
    fn conversation(&self, written: &Value, tools: &ToolList) -> Value {
        let mut conversation = self.content(written, tools);
        if !self.is_padded {
            let messages = conversation.as_array_mut().into_iter().flatten();
            for (message, written) in messages.zip(written.as_array().into_iter().flatten()) {
                if let [_, Some(key)] = main_keys(written) {
                    message[key] = written[key].clone();
                }
            }
        }
        conversation
    }

    fn shared(&self, value: &Value) -> Result<Arc<ToolList>, ToolListError> {
        let text = match value {
            Value::String(text) => text.clone(),
            value => value.to_string(),
        };
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(list) = known().get(&text) {
            return Ok(list.clone());
        }
        let list = Arc::new(ToolList::read(&self.content(value, &ToolList::default()))?);
        let mut known = known();
        if known.len() >= MAX_LISTS {
            known.clear();
        }
        Ok(known.entry(text).or_insert(list).clone())
    }

    /// Returns the first non-empty tool list in the row's fields or its system message, or else the
    /// default tools.
    fn tools_for_row(
        &self,
        row: &Row,
        from_system: Option<Value>,
    ) -> Result<Arc<ToolList>, ToolListError> {
        let from_fields = TOOLS
            .iter()
            .filter_map(|name| row.get(*name))
            .filter(|value| !value.is_null());
        for value in from_fields.chain(&from_system) {
            let list = self.shared(value)?;
            if !list.functions().is_empty() {
                return Ok(list);
            }
        }
        Ok(self.given.clone())
    }

    /// Parses a row. `fields` are the preferred names of the question field and the answer field.
    pub(crate) fn read(&self, row: &Row, fields: [&str; 2]) -> Result<ToolRow, ToolError> {
        let [question, answer] = fields;
        let (question, conversation) =
            find(row, question, &QUESTIONS).ok_or(ToolError::NoConversation)?;
        let listed = self.tools_for_row(row, None)?;
        let mut dialogue =
            Dialogue::read(&self.conversation(&conversation, &listed), self.options)?;
        if let Some(system) = system_message(row) {
            dialogue.add_system(&system);
        }
        let tools = match dialogue.take_tools() {
            None => listed,
            from_system => self.tools_for_row(row, from_system)?,
        };
        let (mut messages, mut last) = dialogue.finish(&tools, self.options)?;
        let explicit_answer = match find(row, answer, &ANSWERS) {
            Some((name, value)) if name != question => {
                TargetResponse::read(&self.content(&value, &tools), &tools, self.options)?
            }
            _ => None,
        };
        let needs_call = self.rewards_calls == Some(true) && explicit_answer.is_none();
        if needs_call
            && !last.as_ref().is_some_and(ChatMessage::has_tool_calls)
            && let Some((before, call)) = up_to_call(&messages)
        {
            (messages, last) = (before, Some(call));
        }
        let (answer, reasoning) = match last {
            Some(last) if explicit_answer.is_none() => (
                Some(TargetResponse::from_message(&last)),
                separate_reasoning(last),
            ),
            _ => (explicit_answer, None),
        };
        if let Some(answer) = &answer {
            answer.check(&tools)?;
        }
        Ok(ToolRow {
            has_calls: matches!(answer, Some(TargetResponse::Calls(_)))
                || messages.iter().any(ChatMessage::has_tool_calls),
            reasoning,
            answer: answer.map(|answer| answer.into_reference(&tools)),
            chat: ToolChat { tools, messages },
        })
    }
}

/// Returns the name and the value of a row's field `name`, or else of the first of `others` that it has.
fn find<'a>(row: &'a Row, name: &'a str, others: &[&'a str]) -> Option<(&'a str, Cow<'a, Value>)> {
    let mut names = std::iter::once(name).chain(others.iter().copied());
    names.find_map(|name| Some((name, field(row, name)?)))
}

/// Returns the fields that [`ToolReader::read`] uses.
pub(super) fn used_fields<'a>(row: &'a Row, [question, answer]: [&'a str; 2]) -> Vec<&'a str> {
    let found = [find(row, question, &QUESTIONS), find(row, answer, &ANSWERS)];
    let names = found.into_iter().flatten().map(|(name, _)| name);
    names.chain(TOOLS).chain(SYSTEM).collect()
}

/// Returns the reasoning that a reply's reference answer lacks. That of tool calls has no text.
fn separate_reasoning(reply: ChatMessage) -> Option<String> {
    if reply.has_tool_calls() {
        return reasoning_of(&reply).map(str::to_owned);
    }
    reply.reasoning
}

/// Detects the conversation field and the field with the reference tool calls. They are the same
/// field if the conversation ends with the calls.
pub(crate) fn fields(rows: &[Row]) -> Option<[String; 2]> {
    let reader = ToolReader::default();
    rows.iter().find_map(|row| {
        let find = |names: &[&'static str]| {
            let mut names = names.iter().copied();
            names.find(|name| row.contains_key(*name))
        };
        let question = find(&QUESTIONS)?;
        let has_calls = |answer: &str| {
            let read = reader.read(row, [question, answer]);
            read.is_ok_and(|row| row.has_calls)
        };
        let known = find(&ANSWERS).unwrap_or(question).to_owned();
        let answer = Some(known).filter(|answer| has_calls(answer));
        let answer = answer.or_else(|| calls_in(row).filter(|answer| has_calls(answer)))?;
        Some([question.to_owned(), answer])
    })
}

/// Returns whether any row has its own tool definitions.
pub(crate) fn are_described(rows: &[Row]) -> bool {
    let mut rows = rows.iter();
    rows.any(|row| TOOLS.iter().any(|name| row.contains_key(*name)))
}

/// Finds the field with the reference tool calls by its content, because its name varies between
/// datasets. The field may be nested one level deep.
fn calls_in(row: &Row) -> Option<String> {
    let others = row
        .iter()
        .filter(|(name, _)| !TOOLS.contains(&name.as_str()));
    others.into_iter().find_map(|(name, value)| {
        if are_calls(value) {
            return Some(name.clone());
        }
        let (inner, _) = value
            .as_object()?
            .iter()
            .find(|(_, value)| are_calls(value))?;
        Some(format!("{name}.{inner}"))
    })
}

fn system_message(row: &Row) -> Option<String> {
    let system = SYSTEM.iter().find_map(|name| row.get(*name))?;
    if system.is_object() {
        message_text(parts::plain(system).first()?)
    } else {
        text(system)
    }
}

/// Returns whether a value is a conversation with structured tool calls, in the format of OpenAI,
/// LLaMA-Factory or ms-swift, or as content parts.
pub(super) fn is_dialogue(value: &Value, options: &ReaderOptions) -> bool {
    let is_call = |turn: &Value| {
        turn["tool_calls"].is_array()
            || turn["from"] == "function_call"
            || options.whole_rows && turn["role"] == "tool_call"
    };
    let is_turn = |turn: &Value| turn["role"].is_string() || turn["from"].is_string();
    let turns = value.as_array().into_iter().flatten();
    let turns: Vec<Value> = turns.flat_map(parts::plain).collect();
    turns.iter().all(is_turn) && turns.iter().any(is_call)
}

/// Parses a string that contains a serialized list or object. Other values are returned unchanged.
fn parse_if_string(value: &Value) -> Value {
    let inner = value.as_str().and_then(cell);
    inner.unwrap_or_else(|| value.clone())
}

/// Like [`parse_if_string`], for calls, whose arguments must keep their types.
fn parse_calls_if_string(value: &Value, options: &ReaderOptions) -> Value {
    let inner = value.as_str().and_then(|text| typed_cell(text, options));
    inner.unwrap_or_else(|| value.clone())
}

#[cfg(test)]
mod tests;
