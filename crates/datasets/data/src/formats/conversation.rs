//! Parses multi-turn conversations in the common dataset formats, including OpenAI and TRL (`role`,
//! `content`), ShareGPT (`from`, `value`) and Gemini (`role`, `parts`).

use std::borrow::Cow;

use serde_json::Value;
use tina_model_files::{ChatMessage, ChatRole};

use super::{
    object::{Row, text, typed_cell},
    reasoning::{read_reasoning, reasoning_part},
};
use crate::{ReaderOptions, options::role};

/// Standard key pairs for a message's role and content. Any role name is accepted with these.
const LAYOUTS: [(&str, &str); 2] = [("role", "content"), ("from", "value")];
/// Less common JSON keys for a chat message's role (`SPEAKERS`) and for its content (the next
/// constant). Other kinds of objects use these keys too, so an object counts as a message only if
/// its role name is recognized.
const SPEAKERS: [&str; 6] = ["role", "from", "author", "speaker", "sender", "name"];
const TEXTS: [&str; 4] = ["content", "value", "parts", "text"];

/// The prompt part of a conversation, which ends with the user message that the model must answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Conversation {
    /// The system message and the messages before the question.
    pub(crate) earlier: Vec<ChatMessage>,
    /// The last user message.
    pub(crate) question: String,
}

/// A message as a dataset has it.
struct RawMessage<'a> {
    role: &'a str,
    content: &'a Value,
    /// The object that holds the content, and possibly the reasoning.
    fields: &'a Value,
}

impl RawMessage<'_> {
    /// Returns `None` if the content isn't text.
    fn parse(&self, options: &ReaderOptions) -> Option<ChatMessage> {
        let role = ChatRole::from_name(self.role);
        let mut message = ChatMessage::new(role, message_text(self.content, options)?);
        if options.reasoning && message.role == ChatRole::Assistant {
            message.reasoning = read_reasoning(self.fields);
        }
        Some(message)
    }
}

pub(crate) fn is_turn(row: &Row, options: &ReaderOptions) -> bool {
    speaker(row, options).is_some()
}

/// Returns the keys of a message's role and of its content.
pub(crate) fn main_keys(message: &Value) -> [Option<&'static str>; 2] {
    [&SPEAKERS[..], &TEXTS].map(|keys| keys.iter().copied().find(|key| !message[key].is_null()))
}

/// Returns the messages of a conversation as the dataset has them, also if a table has it as a string.
pub(crate) fn raw_messages(value: &Value) -> Option<Cow<'_, [Value]>> {
    let options = &ReaderOptions::DEFAULT;
    let messages = match value {
        Value::Array(items) => Cow::Borrowed(&items[..]),
        Value::String(text) if text.starts_with('[') => match typed_cell(text, options)? {
            Value::Array(items) => Cow::Owned(items),
            _ => return None,
        },
        _ => return None,
    };
    is_turn(messages.first()?.as_object()?, options).then_some(messages)
}

/// Returns a message's normalized role and its content.
fn speaker<'a>(turn: &'a Row, options: &ReaderOptions) -> Option<(&'a str, &'a Value)> {
    let read = |who: &str, what: &str| Some((turn.get(who)?.as_str()?, turn.get(what)?));
    if let Some((name, message_text)) = LAYOUTS.iter().find_map(|(who, what)| read(who, what)) {
        let role = (options.role)(name);
        return Some((role.unwrap_or(name), message_text));
    }
    if !options.more_message_formats {
        return None;
    }
    let mut others = SPEAKERS
        .iter()
        .flat_map(|who| TEXTS.map(|what| (who, what)));
    others.find_map(|(who, what)| {
        let (name, message_text) = read(who, what)?;
        Some((role(name)?, message_text))
    })
}

/// Parses an object that holds two messages keyed by role, such as `{"human": …, "assistant": …}`.
fn pair(row: &Row) -> Option<Vec<(&str, &Value)>> {
    let turns = row
        .iter()
        .map(|(name, message_text)| Some((role(name)?, message_text)));
    let turns: Vec<(&str, &Value)> = turns.collect::<Option<_>>()?;
    (turns.len() == 2).then_some(turns)
}

/// Parses XTuner's `{"system": …, "input": …, "output": …}`, whose system message is optional.
fn exchange(row: &Row) -> Option<Vec<(&str, &Value)>> {
    let system = row.get("system");
    if row.len() != 2 + usize::from(system.is_some()) || !row.values().all(Value::is_string) {
        return None;
    }
    let mut turns = Vec::new();
    if let Some(system) = system.filter(|system| *system != "") {
        turns.push(("system", system));
    }
    turns.push(("user", row.get("input")?));
    turns.push(("assistant", row.get("output")?));
    Some(turns)
}

/// Returns the messages, or `None` if the value isn't a conversation.
fn turns<'a>(value: &'a Value, options: &ReaderOptions) -> Option<Vec<RawMessage<'a>>> {
    let mut turns = Vec::new();
    for fields in value.as_array().filter(|items| !items.is_empty())? {
        let item = fields.as_object()?;
        let found = match speaker(item, options) {
            Some(turn) => vec![turn],
            None if options.more_message_formats => pair(item).or_else(|| exchange(item))?,
            None => return None,
        };
        turns.extend(found.into_iter().map(|(role, content)| RawMessage {
            role,
            content,
            fields,
        }));
    }
    Some(turns)
}

/// Returns a message's text. In OpenAI's format, the content may be a list of parts.
fn message_text(content: &Value, options: &ReaderOptions) -> Option<String> {
    let Value::Array(parts) = content else {
        return text(content);
    };
    let parts = parts
        .iter()
        .filter(|part| !options.reasoning || reasoning_part(part).is_none());
    let parts = parts.map(|part| match part.get("text") {
        Some(content) => text(content),
        None if options.more_message_formats => text(part.get("value")?),
        None => None,
    });
    let parts: Option<Vec<String>> = parts.collect();
    Some(parts?.join("\n"))
}

/// Returns the final assistant message of a conversation, or a single assistant message.
pub(crate) fn last_reply(value: &Value, options: &ReaderOptions) -> Option<ChatMessage> {
    let last = match value {
        Value::Object(turn) if options.more_message_formats => {
            let (role, content) = speaker(turn, options)?;
            RawMessage {
                role,
                content,
                fields: value,
            }
        }
        value => turns(value, options)?.pop()?,
    };
    last.parse(options)
        .filter(|last| last.role == ChatRole::Assistant)
}

/// Returns the text of [`last_reply`].
pub(crate) fn last_answer(value: &Value, options: &ReaderOptions) -> Option<String> {
    last_reply(value, options)?.content
}

/// Parses a chat history, given as messages or as Alpaca-style `[user, assistant]` pairs.
pub(crate) fn history(value: &Value, options: &ReaderOptions) -> Option<Vec<ChatMessage>> {
    if let Some(turns) = turns(value, options) {
        return turns.iter().map(|turn| turn.parse(options)).collect();
    }
    let pairs = value.as_array().filter(|pairs| !pairs.is_empty())?.iter();
    let pairs = pairs.map(|pair| match &pair.as_array()?[..] {
        [user_text, answer] => Some([
            ChatMessage::user(text(user_text)?),
            ChatMessage::assistant(text(answer)?),
        ]),
        _ => None,
    });
    let pairs: Option<Vec<_>> = pairs.collect();
    Some(pairs?.concat())
}

/// Why a conversation can't be a prompt.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConversationError {
    #[error(
        "turn {turn} of the conversation has non-text content, such as an image, but the model \
         accepts only text"
    )]
    NotText { turn: usize },
    #[error("the conversation has no final user message to respond to")]
    NoQuestion,
    #[error(
        "the last reply of the conversation follows a tool's result; to read conversations with \
         tool calls, set data.tools to a file with the tools' definitions"
    )]
    ToolResult,
}

impl Conversation {
    /// Creates a single-turn conversation.
    pub(crate) fn from_question(question: String) -> Self {
        let earlier = Vec::new();
        Self { earlier, question }
    }

    /// Parses a conversation and drops trailing assistant messages, which the model has to
    /// generate. Returns `None` if the value isn't a conversation, and an error if a message isn't
    /// text or the conversation doesn't end with a user message.
    pub(crate) fn read(
        value: &Value,
        options: &ReaderOptions,
    ) -> Option<Result<Self, ConversationError>> {
        let mut turns = turns(value, options)?;
        while turns.last().is_some_and(|turn| turn.role == "assistant") {
            turns.pop();
        }
        if turns.last().is_some_and(|turn| turn.role == "tool") {
            return Some(Err(ConversationError::ToolResult));
        }
        let mut earlier = Vec::with_capacity(turns.len());
        for (index, turn) in turns.iter().enumerate() {
            let Some(message) = turn.parse(options) else {
                return Some(Err(ConversationError::NotText { turn: index + 1 }));
            };
            earlier.push(message);
        }
        Some(match earlier.pop() {
            Some(last) if last.role == ChatRole::User && !last.text().trim().is_empty() => {
                Ok(Self {
                    earlier,
                    question: last.content.unwrap_or_default(),
                })
            }
            _ => Err(ConversationError::NoQuestion),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn layouts_of_all_kinds_are_one_conversation() {
        let openai = json!([
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": [{"type": "text", "text": "1 + 1?"}]},
            {"role": "assistant", "content": "2"},
            {"role": "user", "content": "And 3 more?", "name": "x"},
            {"role": "assistant", "content": "5"},
        ]);
        let sharegpt = json!([
            {"from": "system", "value": "Be brief."},
            {"from": "human", "value": "1 + 1?"},
            {"from": "gpt", "value": "2"},
            {"from": "human", "value": "And 3 more?"},
            {"from": "gpt", "value": "5"},
        ]);
        let xtuner = json!([
            {"system": "Be brief.", "input": "1 + 1?", "output": "2"},
            {"input": "And 3 more?", "output": "5"},
        ]);
        for value in [openai, sharegpt, xtuner] {
            let read = Conversation::read(&value, &ReaderOptions::DEFAULT)
                .unwrap()
                .unwrap();
            assert_eq!(read.question, "And 3 more?");
            let roles: Vec<&str> = read.earlier.iter().map(|turn| turn.role.as_str()).collect();
            assert_eq!(roles, ["system", "user", "assistant"]);
            assert_eq!(read.earlier[1].text(), "1 + 1?");
            assert_eq!(
                last_answer(&value, &ReaderOptions::DEFAULT).as_deref(),
                Some("5")
            );
        }
    }

    #[test]
    fn non_conversations_are_distinguished_from_malformed_conversations() {
        for none in [json!("hi"), json!([]), json!(["a"]), json!([{"a": 1}])] {
            assert_eq!(
                Conversation::read(&none, &ReaderOptions::DEFAULT),
                None,
                "{none}"
            );
        }
        let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": "x"}]}]);
        let alone = json!([{"role": "assistant", "content": "2"}]);
        let with_tool = json!([
            {"role": "user", "content": "1 + 1?"},
            {"role": "assistant", "content": "", "tool_calls": [{"name": "add"}]},
            {"role": "tool", "content": "2"},
            {"role": "assistant", "content": "It is 2."},
        ]);
        for (broken, word) in [
            (image, "turn 1"),
            (alone, "no final user message"),
            (with_tool, "data.tools"),
        ] {
            let error = Conversation::read(&broken, &ReaderOptions::DEFAULT)
                .unwrap()
                .unwrap_err()
                .to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}
