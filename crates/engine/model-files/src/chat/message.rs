//! The message of a conversation, as datasets, the server and chat templates share it.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ChatRole {
    System,
    User,
    Assistant,
    Tool,
    /// A dataset's own role, which its chat template may know.
    Other(String),
}

impl ChatRole {
    pub fn from_name(name: &str) -> Self {
        match name {
            "system" => Self::System,
            "user" => Self::User,
            "assistant" => Self::Assistant,
            "tool" => Self::Tool,
            other => Self::Other(other.to_owned()),
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::System => "system",
            Self::User => "user",
            Self::Assistant => "assistant",
            Self::Tool => "tool",
            Self::Other(name) => name,
        }
    }
}

impl fmt::Display for ChatRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

/// A tool call in an assistant's message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChatToolCall {
    pub id: Option<String>,
    pub name: String,
    /// Most chat templates expect an object. A few expect its JSON as a string, as OpenAI's API does.
    pub arguments: Value,
}

impl ChatToolCall {
    /// Returns the call without its id, as `{"name": …, "arguments": …}`.
    pub fn function(&self) -> Value {
        json!({"name": self.name, "arguments": self.arguments})
    }

    fn to_json(&self) -> Value {
        match &self.id {
            Some(id) => json!({"id": id, "type": "function", "function": self.function()}),
            None => json!({"type": "function", "function": self.function()}),
        }
    }
}

/// One turn of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChatMessage {
    pub role: ChatRole,
    /// This may be `None` in a message with tool calls. A chat template then finds no such key.
    pub content: Option<String>,
    /// An assistant's reasoning without its tags, unless it is written in `content`.
    pub reasoning: Option<String>,
    pub tool_calls: Vec<ChatToolCall>,
    /// The call that a tool's result belongs to.
    pub tool_call_id: Option<String>,
    /// The name of the speaker or tool.
    pub name: Option<String>,
}

impl ChatMessage {
    pub fn new(role: ChatRole, content: impl Into<String>) -> Self {
        Self {
            role,
            content: Some(content.into()),
            reasoning: None,
            tool_calls: Vec::new(),
            tool_call_id: None,
            name: None,
        }
    }

    pub fn system(content: impl Into<String>) -> Self {
        Self::new(ChatRole::System, content)
    }

    pub fn user(content: impl Into<String>) -> Self {
        Self::new(ChatRole::User, content)
    }

    pub fn assistant(content: impl Into<String>) -> Self {
        Self::new(ChatRole::Assistant, content)
    }

    pub fn from_tool_calls(tool_calls: Vec<ChatToolCall>) -> Self {
        Self {
            tool_calls,
            ..Self::assistant("")
        }
    }

    pub fn tool_result(call_id: impl Into<String>, content: impl Into<String>) -> Self {
        Self {
            tool_call_id: Some(call_id.into()),
            ..Self::new(ChatRole::Tool, content)
        }
    }

    pub fn text(&self) -> &str {
        self.content.as_deref().unwrap_or_default()
    }

    pub fn has_tool_calls(&self) -> bool {
        !self.tool_calls.is_empty()
    }

    /// Returns the message in OpenAI's format, which chat templates read. Unset fields are left
    /// out, because some templates check only whether a key exists.
    pub fn to_json(&self) -> Value {
        let mut message = json!({"role": self.role.as_str(), "content": self.content});
        let optional = [
            ("tool_call_id", &self.tool_call_id),
            ("name", &self.name),
            // Templates read the reasoning under either name.
            ("reasoning_content", &self.reasoning),
            ("reasoning", &self.reasoning),
        ];
        for (key, value) in optional {
            if let Some(value) = value {
                message[key] = value.as_str().into();
            }
        }

        if self.has_tool_calls() {
            message["tool_calls"] = self.tool_calls.iter().map(ChatToolCall::to_json).collect();
        }
        message
    }
}
