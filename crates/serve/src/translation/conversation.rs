//! Builds chat completions messages from the finer-grained items of the Responses and Messages
//! APIs.

use std::sync::Once;

use serde_json::{Map, Value, json};

use super::parts::{CLOSE, OPEN, USUAL_CLOSE};
use crate::{ApiError, request::Fields};

/// Builds a chat completions request from `messages` and the fields of `request`, except for the
/// API-specific fields listed in `own`. `functions` translates a tool definition, and `choice`
/// translates `tool_choice`.
pub(super) fn to_chat(
    request: &Map<String, Value>,
    own: &[&str],
    messages: Vec<Value>,
    functions: fn(&Value) -> Vec<Value>,
    choice: fn(&Value) -> Value,
) -> Result<Map<String, Value>, ApiError> {
    let mut chat = request.clone();
    chat.retain(|name, _| !own.contains(&&**name));
    chat.insert("messages".to_owned(), messages.into());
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
    messages: Vec<Value>,
    /// Reasoning that will be prepended to the next assistant message.
    thought: String,
}

impl Conversation {
    /// Adds a message that isn't from the assistant.
    pub(super) fn add(&mut self, role: &str, text: &str) {
        self.end_thought();
        self.messages.push(json!({"role": role, "content": text}));
    }

    /// Adds a system message that occurs in the middle of the conversation. If it follows a user
    /// message, it is moved before that message, because small models respond to whichever message
    /// is last. If it follows a tool result, it is appended to that result, because chat templates
    /// allow nothing between a tool call and its result.
    pub(super) fn add_reminder(&mut self, text: &str) {
        let count = self.messages.len();
        match self.messages.last_mut() {
            Some(last) if last["role"] == "tool" => {
                let result = last["content"].as_str().unwrap_or_default();
                last["content"] = format!("{result}\n\n{text}").into();
            }
            Some(last) if last["role"] == "user" => {
                self.add("system", text);
                self.messages.swap(count - 1, count);
            }
            _ => self.add("system", text),
        }
    }

    /// Adds the assistant's reasoning from an earlier turn. `close` is the `</think>` tag and
    /// whitespace that followed the reasoning, if the client sent them back.
    pub(super) fn think(&mut self, thought: &str, close: Option<&str>) {
        self.end_thought();
        let close = close.filter(|close| close.starts_with(CLOSE));
        let close = close.unwrap_or(USUAL_CLOSE);
        self.thought = format!("{OPEN}{thought}{close}");
    }

    pub(super) fn say(&mut self, text: &str) {
        let thought = std::mem::take(&mut self.thought);
        self.messages
            .push(json!({"role": "assistant", "content": thought + text}));
    }

    /// Adds a tool call by the assistant. `arguments` is JSON.
    pub(super) fn call(&mut self, id: &Value, name: &Value, arguments: &str) {
        let last = self.messages.last();
        if !self.thought.is_empty() || last.is_none_or(|last| last["role"] != "assistant") {
            self.say("");
        }
        let Some(last) = self.messages.last_mut() else {
            return;
        };
        if last["content"] == "" {
            last["content"] = Value::Null;
        }
        let function = json!({"name": name, "arguments": arguments});
        let call = json!({"id": id, "type": "function", "function": function});
        match last.get_mut("tool_calls").and_then(Value::as_array_mut) {
            Some(calls) => calls.push(call),
            None => last["tool_calls"] = json!([call]),
        }
    }

    pub(super) fn result(&mut self, id: &Value, text: &str) {
        self.end_thought();
        self.messages
            .push(json!({"role": "tool", "tool_call_id": id, "content": text}));
    }

    fn end_thought(&mut self) {
        if !self.thought.is_empty() {
            self.say("");
        }
    }

    pub(super) fn into_messages(mut self) -> Vec<Value> {
        self.end_thought();
        self.messages
    }
}
