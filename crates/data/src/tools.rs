//! Rows in which functions can be called, in any format: from a row to the messages that chat templates read, and to the calls
//! that are right.
//!
//! - [`ToolList`]: descriptions of functions, from OpenAI's, MCP's and others' lists (`list`).
//! - `messages`: conversations with calls and results, and `parts`: their turns in parts.
//! - `schema`: whether arguments fit a function.
//! - [`ToolReader`]: both, for the rows of a source.

mod list;
mod messages;
mod parts;
mod schema;

use std::{
    collections::HashMap,
    hash::{Hash, Hasher},
    sync::{Arc, Mutex, PoisonError},
};

use serde_json::Value;
use tina_config::RunConfig;

use super::{
    DataError, RowFormat,
    object::cell,
    rows::{Row, field, text},
};
pub use list::ToolList;
use messages::{Answer, Dialogue, are_calls, message_text, up_to_call};

/// Fields of a row's functions.
const TOOLS: [&str; 3] = ["tools", "functions", "function"];
/// Fields of a row's conversation and of its calls, where the config names none that the row has.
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
/// Fields of a text that stands before the conversation.
const SYSTEM: [&str; 3] = ["system", "system_instruction", "systemInstruction"];
/// Lists of functions that are remembered. Files in which each row has a list of its own would fill the memory.
const MAX_LISTS: usize = 256;

/// A conversation in which functions can be called, up to where the model answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolChat {
    /// Rows with the same functions share them.
    pub tools: Arc<ToolList>,
    /// As chat templates read them.
    pub messages: Vec<Value>,
}

impl Hash for ToolChat {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.tools.text().hash(state);
        for message in &self.messages {
            message.to_string().hash(state);
        }
    }
}

/// What a row says: a conversation, and what is right to answer.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ToolRow {
    pub(super) chat: ToolChat,
    /// Calls as JSON, or a text.
    pub(super) answer: Option<String>,
    pub(super) has_calls: bool,
}

/// Reads conversations in which functions can be called.
#[derive(Clone, Debug, Default)]
pub struct ToolReader {
    /// The functions of rows that have none of their own.
    given: Arc<ToolList>,
    known: Arc<Mutex<HashMap<String, Arc<ToolList>>>>,
    /// Whether the run rewards calls. Then a conversation that ends with a text about a call's result is asked up to the call:
    /// the reward can't judge the text. `None`: there is no config yet.
    rewards_calls: Option<bool>,
}

impl ToolList {
    /// The gold answer for what somebody gave as the right one: calls as JSON, or a text.
    ///
    /// # Errors
    /// A call doesn't fit these functions.
    pub fn reference(&self, answer: &Value) -> Result<String, String> {
        // Anthropic's and Gemini's clients have the calls among the parts of a turn.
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
        // People type calls as they are shown, each on a line. One that can't be read must not be learned as a text.
        let is_typed =
            text.ends_with(')') && text.split_once('(').is_some_and(|(name, _)| is_name(name));
        let listed = Value::from(format!("[{}]", text.replace(")\n", "), ")));
        match Answer::read(if is_typed { &listed } else { answer }, self)? {
            Some(Answer::Text(_)) if is_typed => Err(
                "it isn't a call of a function that is offered; write name(argument=\"value\")"
                    .to_owned(),
            ),
            Some(answer) => answer.check(self).map(|()| answer.into_gold(self)),
            None if answer.is_string() => Ok(String::new()),
            None => {
                Err("it is no text, and no list of calls with `name` and `arguments`".to_owned())
            }
        }
    }
}

impl ToolReader {
    /// The reader of a config that has functions or rewards calls.
    pub(super) fn of_config(config: &RunConfig) -> Result<Option<Self>, DataError> {
        let given = ToolList::of_config(config)?;
        let wanted = config.rewards_calls() || given.is_some();
        Ok(wanted.then(|| Self {
            rewards_calls: Some(config.rewards_calls()),
            ..Self::with(given.unwrap_or_default())
        }))
    }

    /// Reads rows that have these functions, unless they name others.
    pub fn with(given: ToolList) -> Self {
        Self {
            given: Arc::new(given),
            ..Self::default()
        }
    }

    /// The reader for a source whose first rows are these. `None`: nothing is called in them. Without functions or a reward
    /// for calls in the config only those count that earlier releases left out.
    pub(super) fn of_rows(rows: &[Row], format: &RowFormat) -> Option<Self> {
        if !format.version.is_current() || !format.is_chat {
            return None;
        }
        let Some(reader) = &format.tools else {
            let mut values = rows.iter().flat_map(Row::values);
            return values.any(is_dialogue).then(Self::default);
        };
        let reader = Self {
            rewards_calls: reader.rewards_calls.or(Some(true)),
            ..reader.clone()
        };
        let fields = [&*format.question_field, &*format.answer_field];
        let has_calls = |row| reader.read(row, fields).is_ok_and(|row| row.has_calls);
        // Where no row with calls can be read, an error says why.
        let fits = !reader.given.functions().is_empty()
            || rows.iter().any(has_calls)
            || rows.iter().flat_map(Row::values).any(is_dialogue);
        fits.then_some(reader)
    }

    fn shared(&self, value: &Value) -> Result<Arc<ToolList>, String> {
        let text = match value {
            Value::String(text) => text.clone(),
            value => value.to_string(),
        };
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(list) = known().get(&text) {
            return Ok(list.clone());
        }
        let list = Arc::new(ToolList::read(value)?);
        let mut known = known();
        if known.len() >= MAX_LISTS {
            known.clear();
        }
        Ok(known.entry(text).or_insert(list).clone())
    }

    /// Reads a row. `fields` are those of its question and its answer, if it has these.
    pub(super) fn read(&self, row: &Row, fields: [&str; 2]) -> Result<ToolRow, String> {
        let [question, answer] = fields;
        let find = |name: &str, others: &[&str]| {
            let mut names = std::iter::once(name).chain(others.iter().copied());
            names.find_map(|name| Some((name.to_owned(), field(row, name)?.into_owned())))
        };
        let (question, asked) = find(question, &QUESTIONS)
            .ok_or("the row has no conversation; set data.question_field to the field with it")?;
        let mut dialogue = Dialogue::read(&asked)?;
        let system = SYSTEM.iter().find_map(|name| row.get(*name));
        let system = system.and_then(|system| match system {
            Value::Object(_) => message_text(parts::plain(system).first()?),
            system => text(system),
        });
        if let Some(system) = system {
            dialogue.add_system(&system);
        }
        let own = TOOLS.iter().filter_map(|name| row.get(*name));
        let own = own
            .filter(|value| !value.is_null())
            .map(|value| self.shared(value));
        let own = own.chain(dialogue.take_tools().map(|value| self.shared(&value)));
        let own = own.filter(|list| {
            list.as_ref()
                .map_or(true, |list| !list.functions().is_empty())
        });
        let tools = own
            .into_iter()
            .next()
            .unwrap_or_else(|| Ok(self.given.clone()))?;
        let given = find(answer, &ANSWERS).filter(|(name, _)| *name != question);
        let (mut messages, mut last) = dialogue.finish(&tools)?;
        let given = given.map(|(_, value)| Answer::read(&value, &tools));
        let given = given.transpose()?.flatten();
        let needs_call = self.rewards_calls == Some(true) && given.is_none();
        if !matches!(last, Some(Answer::Calls(_)))
            && let Some((before, call)) = up_to_call(&messages).filter(|_| needs_call)
        {
            (messages, last) = (before, Some(call));
        }
        let answer = given.or(last);
        if let Some(answer) = &answer {
            answer.check(&tools)?;
        }
        Ok(ToolRow {
            has_calls: matches!(answer, Some(Answer::Calls(_))) || messages.iter().any(has_calls),
            answer: answer.map(|answer| answer.into_gold(&tools)),
            chat: ToolChat { tools, messages },
        })
    }
}

/// The fields of a conversation and of its calls in rows that have both. A conversation may end with the calls itself.
pub(super) fn fields(rows: &[Row]) -> Option<[String; 2]> {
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

/// Whether rows describe functions of their own.
pub(super) fn are_described(rows: &[Row]) -> bool {
    let mut rows = rows.iter();
    rows.any(|row| TOOLS.iter().any(|name| row.contains_key(*name)))
}

/// The field with the right calls, in the row or in an object of it. Each file has its own name for it.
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

fn has_calls(message: &Value) -> bool {
    message["tool_calls"].is_array()
}

/// Whether a value is a conversation with calls in turns of their own, as OpenAI and LLaMA-Factory have them, or in parts.
fn is_dialogue(value: &Value) -> bool {
    let is_call = |turn: &Value| has_calls(turn) || turn["from"] == "function_call";
    let is_turn = |turn: &Value| turn["role"].is_string() || turn["from"].is_string();
    let turns = value.as_array().into_iter().flatten();
    let turns: Vec<Value> = turns.flat_map(parts::plain).collect();
    turns.iter().all(is_turn) && turns.iter().any(is_call)
}

/// A value, or what a text holds as JSON.
fn opened(value: &Value) -> Value {
    let inner = value.as_str().and_then(cell);
    inner.unwrap_or_else(|| value.clone())
}

#[cfg(test)]
mod tests;
