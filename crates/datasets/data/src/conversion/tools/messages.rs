//! Converts conversations with tool calls and results from any common format to the messages that
//! chat templates expect.

use serde_json::{Map, Value, json};
use tina_model_files::{ChatMessage, ChatRole, ChatToolCall};
use tina_reply::calls::ParsedToolCall;

use super::{ToolError, ToolList, parse_calls_if_string, parse_if_string, parts, schema};
use crate::{ReaderOptions, formats::reasoning::read_reasoning};

/// The JSON keys that may hold a chat message's role. The next constant lists the keys for its
/// content.
const WHO: [&str; 2] = ["role", "from"];
const WHAT: [&str; 3] = ["content", "value", "text"];
/// The JSON keys that may hold a tool call's function name. The next constant lists the keys for
/// its arguments.
const NAMES: [&str; 6] = ["name", "function", "tool", "tool_name", "api", "api_name"];
const ARGUMENTS: [&str; 4] = ["arguments", "parameters", "args", "tool_args"];
/// Each chat message role, with the alternative names that datasets use for it.
const ROLES: [(&str, &[&str]); 5] = [
    ("system", &["system", "developer"]),
    ("user", &["user", "human"]),
    (
        "assistant",
        &["assistant", "gpt", "model", "bot", "chatgpt"],
    ),
    (
        "tool",
        &[
            "tool",
            "observation",
            "function",
            "ipython",
            "tool_response",
            "function_response",
        ],
    ),
    ("call", &["function_call", "tool_call"]),
];

/// A partly parsed function-calling conversation.
#[derive(Debug)]
pub(super) struct Dialogue {
    /// The conversation's messages, each with its role. The role is one that chat templates use,
    /// such as `user`, or `call` for a tool call.
    turns: Vec<(&'static str, Value)>,
}

/// The expected response of the model.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum TargetResponse {
    Calls(Vec<Value>),
    Text(String),
}

impl Dialogue {
    /// Parses a list of messages, a string that contains such a list, or a plain question.
    pub(super) fn read(value: &Value, options: &ReaderOptions) -> Result<Self, ToolError> {
        let opened = parse_calls_if_string(value, options);
        let turns = match &opened {
            // BFCL has one list of messages per user turn.
            Value::Array(lists) if lists.iter().all(Value::is_array) && !lists.is_empty() => {
                match &lists[..] {
                    [Value::Array(turns)] => turns,
                    _ => return Err(ToolError::SeveralQuestions),
                }
            }
            Value::Array(turns) => turns,
            _ => {
                let question = value.as_str().ok_or(ToolError::NotAConversation)?;
                let turns = vec![("user", json!({"content": question}))];
                return Ok(Self { turns });
            }
        };
        let turn = |(at, turn): (usize, Value)| {
            let name = WHO.iter().find_map(|key| turn[*key].as_str());
            let name = name.map(str::to_lowercase).unwrap_or_default();
            let known = ROLES.iter().find(|(_, names)| names.contains(&&*name));
            match known {
                Some((role, _)) => Ok((*role, turn)),
                None => Err(ToolError::UnknownRole {
                    turn: at + 1,
                    role: name,
                }),
            }
        };
        let turns = turns.iter().flat_map(parts::plain).enumerate().map(turn);
        Ok(Self {
            turns: turns.collect::<Result<_, ToolError>>()?,
        })
    }

    pub(super) fn add_system(&mut self, text: &str) {
        let has_own = self
            .turns
            .first()
            .is_some_and(|(role, _)| *role == "system");
        if !has_own && !text.trim().is_empty() {
            self.turns.insert(0, ("system", json!({"content": text})));
        }
    }

    /// Extracts tool definitions from the system message. If it has any, the message is removed,
    /// because each chat template describes tools in its own way.
    pub(super) fn take_tools(&mut self) -> Option<Value> {
        let (_, first) = self.turns.first().filter(|(role, _)| *role == "system")?;
        let text = message_text(first)?;
        let (begin, mark) = match text.find("<tools>") {
            Some(begin) => (begin, "<tools>"),
            None => (text.find("[{")?, ""),
        };
        let values = serde_json::Deserializer::from_str(&text[begin + mark.len()..]);
        let values = values.into_iter::<Value>().map_while(Result::ok);
        let values: Vec<Value> = values
            .flat_map(|value| match value {
                Value::Array(items) => items,
                value => vec![value],
            })
            .collect();
        let is_function = |value: &Value| {
            let own = value.get("function").unwrap_or(value);
            own["name"].is_string() && own["parameters"].is_object()
        };
        if values.is_empty() || !values.iter().all(is_function) {
            return None;
        }
        self.turns.remove(0);
        Some(values.into())
    }

    /// Splits the conversation into the prompt messages and the final assistant response. The
    /// response is `None` if the last message isn't from the assistant.
    pub(super) fn finish(
        self,
        tools: &ToolList,
        options: &ReaderOptions,
    ) -> Result<(Vec<ChatMessage>, Option<ChatMessage>), ToolError> {
        let mut messages = Vec::with_capacity(self.turns.len());
        let mut call_count = 0;
        let mut result_count = 0;
        for (at, (role, turn)) in self.turns.into_iter().enumerate() {
            let content = message_text(&turn).ok_or(ToolError::NotText { turn: at + 1 })?;
            let mut message = match role {
                "assistant" | "call" => reply(role, &turn, &content, tools, options)?,
                "tool" => {
                    // Tool results are assumed to be in the same order as their calls.
                    result_count += 1;
                    ChatMessage::tool_result(id(result_count), without_tags(&content))
                }
                _ => ChatMessage::new(ChatRole::from_name(role), content),
            };
            // The original call ids are random and carry no training signal.
            for call in &mut message.tool_calls {
                call_count += 1;
                call.id = Some(id(call_count));
            }
            messages.push(message);
        }

        let last = messages.pop_if(|last| last.role == ChatRole::Assistant);
        match messages.last() {
            Some(message) if message.role != ChatRole::System => Ok((messages, last)),
            _ => Err(ToolError::NoQuestion),
        }
    }
}

/// Formats a tool call id with nine characters, which Mistral's chat templates require.
fn id(number: usize) -> String {
    format!("{number:09}")
}

/// Returns a message's text. In OpenAI's format, the content may be a list of parts.
pub(super) fn message_text(turn: &Value) -> Option<String> {
    match WHAT.iter().find_map(|key| turn.get(*key)) {
        None | Some(Value::Null) => Some(String::new()),
        Some(Value::String(text)) => Some(text.clone()),
        Some(Value::Array(parts)) => {
            let texts = parts.iter().map(|part| part["text"].as_str());
            Some(texts.collect::<Option<Vec<_>>>()?.join("\n"))
        }
        // Tool results are often JSON objects.
        Some(other) => Some(other.to_string()),
    }
}

/// Strips Hermes-style `<tool_response>` tags, because the chat template adds its own.
fn without_tags(text: &str) -> &str {
    let inner = text.trim().strip_prefix("<tool_response>");
    let inner = inner.and_then(|text| text.strip_suffix("</tool_response>"));
    inner.map_or(text, str::trim)
}

/// Parses an assistant message.
fn reply(
    role: &str,
    turn: &Value,
    content: &str,
    tools: &ToolList,
    options: &ReaderOptions,
) -> Result<ChatMessage, ToolError> {
    let list = match role {
        "call" => parse_calls_if_string(&content.into(), options),
        _ => parse_calls_if_string(&turn["tool_calls"], options),
    };
    let old = Some(&turn["function_call"]).filter(|call| call.is_object());
    let list = match (list, old) {
        (Value::Null, Some(call)) => vec![call.clone()],
        (Value::Array(calls), _) => calls,
        (call @ Value::Object(_), _) => vec![call],
        (Value::String(_), _) => return Err(ToolError::CallNotJson),
        _ => Vec::new(),
    };

    let mut message = if list.is_empty() {
        in_text(content, tools, options)
    } else {
        ChatMessage {
            tool_calls: list.iter().map(call).collect::<Result<_, _>>()?,
            ..ChatMessage::assistant(if role == "call" { "" } else { content })
        }
    };
    // API clients send `null` as the content of a message that has only tool calls.
    if message.has_tool_calls() && message.text().is_empty() {
        message.content = None;
    }
    message.reasoning = read_reasoning(turn);
    Ok(message)
}

/// Parses an assistant's text, which may end with tool calls.
fn in_text(text: &str, tools: &ToolList, options: &ReaderOptions) -> ChatMessage {
    let Some(found) = (options.find_calls)(text, tools.functions()) else {
        return ChatMessage::assistant(text);
    };
    let mut message = ChatMessage::assistant(&text[..found.text_len]);
    for ParsedToolCall { name, arguments } in found.calls {
        let arguments = serde_json::from_str(&arguments).unwrap_or_default();
        message.tool_calls.push(ChatToolCall {
            id: None,
            name,
            arguments,
        });
    }
    message
}

/// Returns whether an object is a tool call. A `name` key alone isn't enough, because ordinary
/// answers can have one too.
fn is_call(item: &Value) -> bool {
    let is_named = NAMES.iter().any(|key| item[*key].is_string());
    item["function"].is_object() || is_named && ARGUMENTS.iter().any(|key| item.get(*key).is_some())
}

/// Returns whether a field holds tool calls rather than tool definitions.
pub(super) fn are_calls(value: &Value) -> bool {
    let opened = parse_if_string(value);
    let items = opened
        .as_array()
        .map_or(std::slice::from_ref(&opened), Vec::as_slice);
    let is_description = |item: &Value| {
        let own = Some(&item["function"]).filter(|own| own.is_object());
        let own = own.unwrap_or(item);
        own.get("description").is_some() || own["parameters"]["properties"].is_object()
    };
    let mut calls = items.iter();
    !items.is_empty() && calls.all(|item| is_call(item) && !is_description(item))
}

/// If a conversation ends with tool results, splits it at the tool call that produced those
/// results. Returns the earlier messages as the prompt, and the call as the target.
pub(super) fn up_to_call(messages: &[ChatMessage]) -> Option<(Vec<ChatMessage>, ChatMessage)> {
    let results = messages
        .iter()
        .rev()
        .take_while(|message| message.role == ChatRole::Tool);
    let (call, before) = messages[..messages.len() - results.count()].split_last()?;
    let has_prompt = before
        .last()
        .is_some_and(|message| message.role != ChatRole::System);
    let is_answered = messages.last()?.role == ChatRole::Tool;
    if !has_prompt || !is_answered || !call.has_tool_calls() {
        return None;
    }
    Some((before.to_vec(), call.clone()))
}

fn call(given: &Value) -> Result<ChatToolCall, ToolError> {
    let own = Some(&given["function"])
        .filter(|own| own.is_object())
        .unwrap_or(given);
    let mut names = NAMES.iter().filter_map(|key| own[*key].as_str());
    let name = names.next().ok_or(ToolError::UnnamedCall)?;
    let arguments = match ARGUMENTS.iter().find_map(|key| own.get(*key)) {
        None | Some(Value::Null) => Map::new(),
        Some(Value::Object(arguments)) => arguments.clone(),
        Some(Value::String(text)) if text.trim().is_empty() => Map::new(),
        Some(Value::String(text)) => {
            serde_json::from_str(text).map_err(|source| ToolError::ArgumentsNotJson {
                name: name.to_owned(),
                source,
            })?
        }
        Some(_) => {
            return Err(ToolError::ArgumentsNotAnObject {
                name: name.to_owned(),
            });
        }
    };
    Ok(ChatToolCall {
        id: None,
        name: name.to_owned(),
        arguments: arguments.into(),
    })
}

/// Removes `""` from the accepted values of required arguments. The ground truth of BFCL (the
/// Berkeley Function Calling Leaderboard) uses `""` to allow omitting an argument, even if the
/// schema requires the argument.
fn without_missing(mut truth: Value, tools: &ToolList) -> Value {
    for (name, arguments) in truth.as_object_mut().into_iter().flatten() {
        let required = tools
            .get(name)
            .map(|function| &function["parameters"]["required"]);
        let required = required.and_then(Value::as_array).into_iter().flatten();
        for name in required.filter_map(Value::as_str) {
            if let Some(values) = arguments.get_mut(name).and_then(Value::as_array_mut) {
                values.retain(|value| *value != "");
            }
        }
    }
    truth
}

impl TargetResponse {
    /// Parses a separate answer field, which holds JSON tool calls, BFCL ground truth, or text that
    /// may contain tool calls. Returns `None` if the field is empty.
    pub(super) fn read(
        value: &Value,
        tools: &ToolList,
        options: &ReaderOptions,
    ) -> Result<Option<Self>, ToolError> {
        let opened = parse_calls_if_string(value, options);
        let items = match &opened {
            Value::Array(items) => items.clone(),
            Value::Object(_) => vec![opened.clone()],
            _ => Vec::new(),
        };
        if !items.is_empty() && items.iter().all(is_call) {
            let calls = items.iter().map(call).collect::<Result<_, _>>()?;
            return Ok(Some(Self::from_message(&ChatMessage::from_tool_calls(
                calls,
            ))));
        }
        let is_truth = |item: &Value| {
            let mut fields = item.as_object().into_iter().flatten();
            fields
                .next()
                .is_some_and(|(name, values)| tools.get(name).is_some() && values.is_object())
        };
        if !items.is_empty() && items.iter().all(is_truth) {
            let items = items.into_iter().map(|item| without_missing(item, tools));
            return Ok(Some(Self::Calls(items.collect())));
        }
        let Some(text) = value.as_str() else {
            let is_none = opened.as_array().is_some_and(Vec::is_empty);
            return Ok(is_none.then(|| Self::Text("[]".to_owned())));
        };
        let begins_json = ["{\"", "[{"]
            .iter()
            .any(|begin| text.trim_start().starts_with(begin));
        if begins_json && !opened.is_array() && !opened.is_object() {
            return Err(ToolError::AnswerNotJson);
        }
        let message = in_text(text, tools, options);
        Ok((!text.trim().is_empty()).then(|| Self::from_message(&message)))
    }

    pub(super) fn from_message(reply: &ChatMessage) -> Self {
        if reply.has_tool_calls() {
            Self::Calls(
                reply
                    .tool_calls
                    .iter()
                    .map(ChatToolCall::function)
                    .collect(),
            )
        } else {
            Self::Text(reply.text().to_owned())
        }
    }

    /// Checks that each call names a defined function and has valid arguments.
    pub(super) fn check(&self, tools: &ToolList) -> Result<(), ToolError> {
        let Self::Calls(calls) = self else {
            return Ok(());
        };
        // Calls can't be validated without tool definitions.
        if tools.functions().is_empty() {
            return Ok(());
        }
        for call in calls {
            let (Some(name), Some(arguments)) =
                (call["name"].as_str(), call["arguments"].as_object())
            else {
                continue;
            };
            let function = tools.get(name).ok_or_else(|| ToolError::UnknownFunction {
                name: name.to_owned(),
                defined: tools.names(),
            })?;
            if let Some(source) = schema::validation_error(&function["parameters"], arguments) {
                return Err(ToolError::Schema {
                    name: name.to_owned(),
                    source,
                });
            }
        }
        Ok(())
    }

    /// Serializes the target as a reference answer, with arguments in schema order.
    pub(super) fn into_reference(self, tools: &ToolList) -> String {
        let mut calls = match self {
            Self::Calls(calls) => calls,
            Self::Text(text) => return text,
        };
        for call in &mut calls {
            let name = call["name"].as_str().map(str::to_owned);
            for (key, arguments) in call.as_object_mut().into_iter().flatten() {
                // BFCL's ground truth stores the arguments under the function's name.
                if let Some(function) = tools.get(name.as_ref().unwrap_or(key)) {
                    tina_chat::sort_arguments(arguments, &function["parameters"]);
                }
            }
        }
        Value::from(calls).to_string()
    }
}
