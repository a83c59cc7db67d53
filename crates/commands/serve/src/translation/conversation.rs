//! Builds chat completions messages from the finer-grained items of the Responses and Messages
//! APIs.

use std::sync::Once;

use serde_json::{Map, Value, json};
use tina_model::{ChatMessage, ChatRole, ChatToolCall};
use tina_reply::ThinkTags;

use super::parts::USUAL_CLOSE;
use crate::{ApiError, request::Fields};

/// Builds a chat completions request from `messages` and the fields of `request`, except for the
/// API-specific fields listed in `own`. `functions` translates a tool definition, and `choice`
/// translates `tool_choice`.
pub(super) fn to_chat(
    request: &Map<String, Value>,
    own: &[&str],
    messages: Vec<ChatMessage>,
    functions: fn(&Value) -> Vec<Value>,
    choice: fn(&Value) -> Value,
) -> Result<Map<String, Value>, ApiError> {
    let mut chat = request.clone();
    chat.retain(|name, _| !own.contains(&&**name));
    chat.insert(
        "messages".to_owned(),
        messages.iter().map(ChatMessage::to_json).collect(),
    );
    let tools: Vec<Value> = Fields(request).get("tools")?.unwrap_or_default();
    chat.insert(
        "tools".to_owned(),
        tools.iter().flat_map(functions).collect(),
    );
    if let Some(chosen) = Fields(request).value("tool_choice") {
        chat.insert("tool_choice".to_owned(), choice(chosen));
    }
    // Always request token usage, because the Responses and Messages APIs always report it in their
    // final events.
    chat.insert("stream_options".to_owned(), json!({"include_usage": true}));
    Ok(chat)
}

/// Logs that a built-in tool is omitted from the prompt because it has no schema; only the API
/// vendor's hosted models know it. If the client would execute the tool itself, as with `bash`, a
/// warning is logged once.
pub(super) fn leave_out(tool: &Value) {
    static WARNED: Once = Once::new();
    const RUN_BY_CLIENTS: [&str; 6] = [
        "shell",
        "local_shell",
        "apply_patch",
        "bash",
        "text_editor",
        "computer",
    ];
    let kind = tool["type"].as_str().unwrap_or_default();
    if RUN_BY_CLIENTS.iter().any(|name| kind.starts_with(name)) {
        let remedy = "describe it as a function with a schema";
        WARNED.call_once(|| {
            tracing::warn!(kind, "a built-in tool is omitted from the prompt; {remedy}")
        });
    }
    tracing::debug!(kind, "a tool without a schema is left out");
}

pub(super) fn set_thinking(chat: &mut Map<String, Value>, is_on: bool) {
    let kwargs = chat.entry("chat_template_kwargs");
    kwargs.or_insert_with(|| json!({}))["enable_thinking"] = is_on.into();
}

/// A list of chat completions messages. An assistant turn's reasoning, text and tool calls are
/// merged into one message.
#[derive(Debug, Default)]
pub(super) struct Conversation {
    messages: Vec<ChatMessage>,
    /// Reasoning that will be prepended to the next assistant message.
    thought: String,
}

impl Conversation {
    /// Adds a message that isn't from the assistant.
    pub(super) fn add(&mut self, role: ChatRole, text: &str) {
        self.end_thought();
        self.messages.push(ChatMessage::new(role, text));
    }

    /// Adds a system message that occurs in the middle of the conversation. If it follows a user
    /// message, it is moved before that message, because small models respond to whichever message
    /// is last. If it follows a tool result, it is appended to that result, because chat templates
    /// allow nothing between a tool call and its result.
    pub(super) fn add_reminder(&mut self, text: &str) {
        let count = self.messages.len();
        match self.messages.last_mut() {
            Some(last) if last.role == ChatRole::Tool => {
                last.content = Some(format!("{}\n\n{text}", last.text()));
            }
            Some(last) if last.role == ChatRole::User => {
                self.add(ChatRole::System, text);
                self.messages.swap(count - 1, count);
            }
            _ => self.add(ChatRole::System, text),
        }
    }

    /// Adds the assistant's reasoning from an earlier turn. `close` is the `</think>` tag and
    /// whitespace that followed the reasoning, if the client sent them back.
    pub(super) fn think(&mut self, thought: &str, close: Option<&str>) {
        self.end_thought();
        let close = close.unwrap_or_default();
        let tags = ThinkTags::ALL
            .into_iter()
            .find(|tags| close.starts_with(tags.close));
        self.thought = match tags {
            Some(tags) => [tags.open, thought, close].concat(),
            None => [ThinkTags::DEFAULT.open, thought, USUAL_CLOSE].concat(),
        };
    }

    pub(super) fn say(&mut self, text: &str) {
        let thought = std::mem::take(&mut self.thought);
        self.messages.push(ChatMessage::assistant(thought + text));
    }

    /// Adds a tool call by the assistant. `arguments` is JSON.
    pub(super) fn call(&mut self, id: &Value, name: &Value, arguments: &str) {
        let last = self.messages.last();
        if !self.thought.is_empty() || last.is_none_or(|last| last.role != ChatRole::Assistant) {
            self.say("");
        }
        let Some(last) = self.messages.last_mut() else {
            return;
        };
        last.content.take_if(|content| content.is_empty());
        last.tool_calls.push(ChatToolCall {
            id: id.as_str().map(str::to_owned),
            name: name.as_str().unwrap_or_default().to_owned(),
            arguments: arguments.into(),
        });
    }

    pub(super) fn result(&mut self, id: &Value, text: &str) {
        self.end_thought();
        self.messages.push(ChatMessage {
            tool_call_id: id.as_str().map(str::to_owned),
            ..ChatMessage::new(ChatRole::Tool, text)
        });
    }

    fn end_thought(&mut self) {
        if !self.thought.is_empty() {
            self.say("");
        }
    }

    pub(super) fn into_messages(mut self) -> Vec<ChatMessage> {
        self.end_thought();
        self.messages
    }
}
