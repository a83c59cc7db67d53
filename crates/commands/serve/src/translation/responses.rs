//! The stateless subset of OpenAI's Responses API. This file parses requests, and `writer` writes
//! responses.

mod writer;

use serde_json::{Map, Value, json};
use tina_model::{ChatMessage, ChatRole};

use super::conversation::{self, Conversation, set_thinking};
use crate::{ApiError, messages::content_text, request::Fields};
pub(super) use writer::Responses;

/// Maps chat completions field names to their names in the Responses API.
pub(super) const FIELDS: &[(&str, &str)] = &[
    ("messages", "input"),
    ("response_format", "text.format"),
    ("max_tokens", "max_output_tokens"),
    ("max_completion_tokens", "max_output_tokens"),
];

/// The Responses API request fields that don't exist in the chat completions API.
const OWN: [&str; 6] = [
    "input",
    "instructions",
    "text",
    "reasoning",
    "include",
    "max_output_tokens",
];

/// Fields that require server-side state, each with the error message that rejects it.
const STORED: [(&str, &str); 4] = [
    (
        "previous_response_id",
        "responses aren't stored; send the whole conversation as input",
    ),
    (
        "conversation",
        "conversations aren't stored; send the whole conversation as input",
    ),
    (
        "prompt",
        "prompts aren't stored; send the text as instructions or input",
    ),
    (
        "background",
        "responses aren't stored; wait for the response, or stream it",
    ),
];

pub(super) fn to_chat(request: &Map<String, Value>) -> Result<Map<String, Value>, ApiError> {
    let fields = Fields(request);
    for (name, instead) in STORED {
        if fields.value(name).is_some_and(|value| value != false) {
            return Err(ApiError::field(name, instead));
        }
    }
    fields.refuse("truncation", |value| value == "disabled" || value == "auto")?;
    let mut chat = conversation::to_chat(request, &OWN, messages(fields)?, functions, tool_choice)?;
    if let Some(max_tokens) = fields.value("max_output_tokens") {
        chat.insert("max_completion_tokens".to_owned(), max_tokens.clone());
    }
    if let Some(format) = fields.value("text").and_then(|text| text.get("format")) {
        chat.insert("response_format".to_owned(), response_format(format));
    }
    let include: Vec<String> = fields.get("include")?.unwrap_or_default();
    if include.contains(&"message.output_text.logprobs".to_owned()) {
        chat.insert("logprobs".to_owned(), true.into());
    }
    let effort = fields
        .value("reasoning")
        .map(|reasoning| &reasoning["effort"]);
    if effort.is_some_and(|effort| effort == "none") {
        set_thinking(&mut chat, false);
    } else if let Some(effort) = effort.filter(|effort| !effort.is_null()) {
        chat.insert("reasoning_effort".to_owned(), effort.clone());
    }
    Ok(chat)
}

fn messages(fields: Fields<'_>) -> Result<Vec<ChatMessage>, ApiError> {
    let mut conversation = Conversation::default();
    if let Some(instructions) = fields.get::<String>("instructions")? {
        conversation.add(ChatRole::System, &instructions);
    }
    match fields.value("input") {
        Some(Value::String(text)) => conversation.add(ChatRole::User, text),
        Some(Value::Array(items)) => {
            for (at, item) in items.iter().enumerate() {
                add(&mut conversation, item, &format!("input[{at}]"))?;
            }
        }
        _ => {
            let message = "must be a string or a list of items";
            return Err(ApiError::field("input", message));
        }
    }
    Ok(conversation.into_messages())
}

/// Adds an input item. `name` is the item's path, for error messages.
fn add(conversation: &mut Conversation, item: &Value, name: &str) -> Result<(), ApiError> {
    let within = |field: &str| format!("{name}.{field}");
    match item["type"].as_str().unwrap_or("message") {
        "message" => {
            let text = content_text(&item["content"], &within("content"))?;
            match item["role"].as_str() {
                Some("assistant") => conversation.say(&text),
                Some(role @ ("user" | "system" | "developer")) => {
                    conversation.add(ChatRole::from_name(role), &text)
                }
                _ => {
                    let message = "must be user, assistant, system or developer";
                    return Err(ApiError::field(within("role"), message));
                }
            }
        }
        "reasoning" => {
            // Reasoning from another server may have only encrypted content, which is dropped.
            let thought = content_text(&item["content"], &within("content"))?;
            if !thought.is_empty() {
                conversation.think(&thought, item["encrypted_content"].as_str());
            }
        }
        "function_call" => {
            let arguments = item["arguments"].as_str().unwrap_or("{}");
            let name = joined_name(&item["namespace"], &item["name"]);
            conversation.call(&item["call_id"], &name.into(), arguments);
        }
        "custom_tool_call" => {
            let arguments = json!({"input": item["input"]}).to_string();
            let name = joined_name(&item["namespace"], &item["name"]);
            conversation.call(&item["call_id"], &name.into(), &arguments);
        }
        "function_call_output" | "custom_tool_call_output" => {
            let output = content_text(&item["output"], &within("output"))?;
            conversation.result(&item["call_id"], &output);
        }
        other => {
            let message = format!(
                "{other} is not supported; use messages, reasoning, function calls or their outputs"
            );
            return Err(ApiError::field(within("type"), message));
        }
    }
    Ok(())
}

/// Converts a tool to chat completions tool definitions. A namespace, which agents use to group an
/// MCP server's tools, is flattened.
fn functions(tool: &Value) -> Vec<Value> {
    let Some(tools) = tools_of_namespace(tool) else {
        return function(tool).into_iter().collect();
    };
    let tools = tools.iter().flat_map(functions);
    let named = tools.map(|mut described| {
        let name = &mut described["function"]["name"];
        *name = joined_name(&tool["name"], name).into();
        described
    });
    named.collect()
}

fn tools_of_namespace(tool: &Value) -> Option<&Vec<Value>> {
    if tool["type"] != "namespace" {
        return None;
    }
    tool["tools"].as_array()
}

/// Returns the tool name that the model sees. The name includes the tool's namespace, because tools
/// in different namespaces may have the same name.
fn joined_name(namespace: &Value, name: &Value) -> String {
    let name = name.as_str().unwrap_or_default();
    match namespace.as_str() {
        Some(namespace) => format!("{namespace}__{name}"),
        None => name.to_owned(),
    }
}

/// Converts a tool definition to the chat completions format. OpenAI's built-in tools, such as web
/// search, are omitted from the prompt.
fn function(tool: &Value) -> Option<Value> {
    let function = match tool["type"].as_str() {
        Some("function") => {
            let mut function = tool.clone();
            function.as_object_mut()?.remove("type");
            function
        }
        Some("custom") => custom(tool),
        _ => {
            conversation::leave_out(tool);
            return None;
        }
    };
    Some(json!({"type": "function", "function": function}))
}

/// Represents a custom tool, which takes free text, as a function with one string argument.
fn custom(tool: &Value) -> Value {
    let mut description = tool["description"].as_str().unwrap_or_default().to_owned();
    if let Some(grammar) = tool["format"]["definition"].as_str() {
        description += &format!("\nThe input follows this grammar:\n{grammar}");
    }
    json!({"name": tool["name"], "description": description, "parameters": {
        "type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"],
    }})
}

fn tool_choice(choice: &Value) -> Value {
    if choice["type"] == "function" || choice["type"] == "custom" {
        let name = joined_name(&choice["namespace"], &choice["name"]);
        json!({"type": "function", "function": {"name": name}})
    } else {
        choice.clone()
    }
}

fn response_format(format: &Value) -> Value {
    if format["type"] == "json_schema" {
        let mut schema = format.clone();
        schema.as_object_mut().map(|schema| schema.remove("type"));
        json!({"type": "json_schema", "json_schema": schema})
    } else {
        format.clone()
    }
}
