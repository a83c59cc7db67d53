//! Anthropic's Messages API.

use serde_json::{Map, Value, json};
use tina_model::{ChatMessage, ChatRole};

use super::{
    Change, ContentBlock, ResponseFormat, ResponseState,
    conversation::{self, Conversation, set_thinking},
};
use crate::{ApiError, choice::Ending, messages::content_text, request::Fields};

/// Maps chat completions field names to their names in the Messages API.
pub(super) const FIELDS: &[(&str, &str)] = &[
    ("messages", "messages"),
    ("stop", "stop_sequences"),
    ("response_format", "output_config.format"),
    ("max_completion_tokens", "max_tokens"),
];

pub(super) fn to_chat(request: &Map<String, Value>) -> Result<Map<String, Value>, ApiError> {
    let fields = Fields(request);
    fields.refuse("container", |_| false)?;
    fields.refuse("mcp_servers", |servers| servers == &json!([]))?;
    let own = ["system", "stop_sequences", "thinking", "output_config"];
    let mut chat = conversation::to_chat(request, &own, messages(fields)?, functions, tool_choice)?;
    if let Some(stops) = fields.value("stop_sequences") {
        chat.insert("stop".to_owned(), stops.clone());
    }
    let single = fields
        .value("tool_choice")
        .and_then(|choice| choice["disable_parallel_tool_use"].as_bool());
    if let Some(single) = single {
        chat.insert("parallel_tool_calls".to_owned(), (!single).into());
    }
    let format = fields
        .value("output_config")
        .map(|config| &config["format"]);
    if let Some(format) = format.filter(|format| !format.is_null()) {
        let schema = json!({"name": "answer", "schema": format["schema"], "strict": true});
        let format = json!({"type": format["type"], "json_schema": schema});
        chat.insert("response_format".to_owned(), format);
    }
    if let Some(thinking) = fields.value("thinking") {
        set_thinking(&mut chat, thinking["type"] != "disabled");
    }
    Ok(chat)
}

fn messages(fields: Fields<'_>) -> Result<Vec<ChatMessage>, ApiError> {
    let mut conversation = Conversation::default();
    if let Some(system) = fields.value("system") {
        let text = content_text(system, "system")?;
        // Claude Code starts its system prompt with a billing header that differs between
        // conversations. Remove the header, because it would defeat prefix caching.
        let suffix = text.strip_prefix("x-anthropic-billing-header:");
        let suffix = suffix.map(|text| text.split_once('\n').map_or("", |(_, rest)| rest));
        conversation.add(ChatRole::System, suffix.unwrap_or(&text));
    }
    let given: Vec<Value> = fields.get("messages")?.unwrap_or_default();
    for (at, message) in given.iter().enumerate() {
        let name = format!("messages[{at}]");
        let content = &message["content"];
        match message["role"].as_str() {
            Some("assistant") => add_answer(&mut conversation, content, &name)?,
            Some("user") => add(&mut conversation, content, &name)?,
            Some("system") => {
                conversation.add_reminder(&content_text(content, &format!("{name}.content"))?);
            }
            _ => {
                let problem = "must be user or assistant";
                return Err(ApiError::field(format!("{name}.role"), problem));
            }
        }
    }
    if given.last().is_some_and(|last| last["role"] == "assistant") {
        let problem =
            "the last message is from the assistant, and continuing it (prefill) is not supported";
        return Err(ApiError::field("messages", problem));
    }
    Ok(conversation.into_messages())
}

/// Partitions content blocks into those of type `kind` and the rest, preserving their order.
fn split<'a>(content: &'a Value, kind: &str) -> (Vec<&'a Value>, Vec<&'a Value>) {
    let blocks = content.as_array().into_iter().flatten();
    blocks.partition(|block| block["type"] == kind)
}

/// Adds a user message: first its tool results, then any other content.
fn add(conversation: &mut Conversation, content: &Value, name: &str) -> Result<(), ApiError> {
    let name = format!("{name}.content");
    let (results, others) = split(content, "tool_result");
    for result in &results {
        conversation.result(
            &result["tool_use_id"],
            &content_text(&result["content"], &name)?,
        );
    }
    if results.is_empty() {
        conversation.add(ChatRole::User, &content_text(content, &name)?);
    } else if !others.is_empty() {
        conversation.add(ChatRole::User, &content_text(&json!(others), &name)?);
    }
    Ok(())
}

/// Adds an earlier assistant message.
fn add_answer(
    conversation: &mut Conversation,
    content: &Value,
    name: &str,
) -> Result<(), ApiError> {
    let (calls, others) = split(content, "tool_use");
    // Redacted thinking is dropped, because only Anthropic can decrypt it.
    let is_text =
        |block: &&Value| block["type"] != "thinking" && block["type"] != "redacted_thinking";
    let (texts, thoughts): (Vec<&Value>, Vec<&Value>) = others.into_iter().partition(is_text);
    for thought in thoughts {
        if let Some(text) = thought["thinking"].as_str() {
            conversation.think(text, thought["signature"].as_str());
        }
    }
    let name = format!("{name}.content");
    let said = if content.is_array() {
        content_text(&json!(texts), &name)?
    } else {
        content_text(content, &name)?
    };
    if !said.is_empty() || calls.is_empty() {
        conversation.say(&said);
    }
    for call in calls {
        conversation.call(&call["id"], &call["name"], &call["input"].to_string());
    }
    Ok(())
}

/// Converts a tool definition to the chat completions format. Anthropic's built-in tools, such as
/// web search, have no schema and are omitted from the prompt.
fn functions(tool: &Value) -> Vec<Value> {
    let Some(schema) = tool.get("input_schema") else {
        conversation::leave_out(tool);
        return Vec::new();
    };
    let mut function = json!({"name": tool["name"], "parameters": schema});
    for name in ["description", "strict"] {
        if let Some(value) = tool.get(name) {
            function[name] = value.clone();
        }
    }
    vec![json!({"type": "function", "function": function})]
}

fn tool_choice(choice: &Value) -> Value {
    match choice["type"].as_str() {
        Some("any") => "required".into(),
        Some("tool") => json!({"type": "function", "function": {"name": choice["name"]}}),
        _ => choice["type"].clone(),
    }
}

/// Returns an error body in Anthropic's format.
pub(super) fn error_json(status: u16, message: &str) -> Value {
    let kind = match status {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        500.. => "api_error",
        _ => "invalid_request_error",
    };
    json!({"type": "error", "error": {"type": kind, "message": message}})
}

#[derive(Debug)]
pub(super) struct Messages;

fn message(answer: &ResponseState, content: Value) -> Value {
    json!({
        "id": format!("msg_{}", answer.id), "type": "message", "role": "assistant",
        "model": answer.model, "content": content, "stop_reason": null, "stop_sequence": null,
        "usage": usage(answer),
    })
}

fn usage(answer: &ResponseState) -> Value {
    json!({
        "input_tokens": answer.prompt_tokens, "output_tokens": answer.sampled_tokens,
        "output_tokens_details": {"thinking_tokens": answer.thought_tokens},
    })
}

fn ending(answer: &ResponseState) -> Value {
    let Ending { reason, stop } = &answer.ending;
    let reason = match *reason {
        "length" if answer.fills_context() => "model_context_window_exceeded",
        "length" => "max_tokens",
        "tool_calls" => "tool_use",
        _ if stop.is_some() => "stop_sequence",
        _ => "end_turn",
    };
    json!({"stop_reason": reason, "stop_sequence": stop})
}

fn block(part: &ContentBlock) -> Value {
    match part {
        ContentBlock::Thought { text, close } => {
            json!({"type": "thinking", "thinking": text, "signature": close})
        }
        ContentBlock::Text { text, .. } => json!({"type": "text", "text": text}),
        ContentBlock::Call {
            id,
            name,
            arguments,
        } => {
            let input = serde_json::from_str(arguments).unwrap_or_else(|_| json!({}));
            json!({"type": "tool_use", "id": id, "name": name, "input": input})
        }
    }
}

/// Returns the JSON of a content block that has just started and has no content yet.
fn empty_block(part: &ContentBlock) -> Value {
    let mut block = block(part);
    match part {
        ContentBlock::Thought { .. } => {
            block["thinking"] = "".into();
            block["signature"] = "".into();
        }
        ContentBlock::Text { .. } => block["text"] = "".into(),
        ContentBlock::Call { .. } => block["input"] = json!({}),
    }
    block
}

impl ResponseFormat for Messages {
    fn numbers_events(&self) -> bool {
        false
    }

    fn whole(&self, answer: &ResponseState) -> Value {
        let mut message = message(answer, answer.parts.all.iter().map(block).collect());
        let ending = ending(answer);
        message["stop_reason"] = ending["stop_reason"].clone();
        message["stop_sequence"] = ending["stop_sequence"].clone();
        message
    }

    fn begin(&self, answer: &ResponseState) -> Vec<Value> {
        vec![json!({"type": "message_start", "message": message(answer, json!([]))})]
    }

    fn change(&self, answer: &ResponseState, at: usize, change: &Change) -> Vec<Value> {
        let part = &answer.parts.all[at];
        let delta =
            |delta: Value| json!({"type": "content_block_delta", "index": at, "delta": delta});
        match change {
            Change::Begins => {
                let block = empty_block(part);
                vec![json!({"type": "content_block_start", "index": at, "content_block": block})]
            }
            Change::Grows(more) => vec![delta(match part {
                ContentBlock::Thought { .. } => json!({"type": "thinking_delta", "thinking": more}),
                ContentBlock::Text { .. } => json!({"type": "text_delta", "text": more}),
                ContentBlock::Call { .. } => {
                    json!({"type": "input_json_delta", "partial_json": more})
                }
            })],
            Change::Ends => {
                let mut events = Vec::new();
                if let ContentBlock::Thought { close, .. } = part {
                    events.push(delta(
                        json!({"type": "signature_delta", "signature": close}),
                    ));
                }
                events.push(json!({"type": "content_block_stop", "index": at}));
                events
            }
        }
    }

    fn end(&self, answer: &ResponseState) -> Vec<Value> {
        let last =
            json!({"type": "message_delta", "delta": ending(answer), "usage": usage(answer)});
        vec![last, json!({"type": "message_stop"})]
    }

    fn fail(&self, _: &ResponseState, error: &ApiError) -> Vec<Value> {
        vec![error_json(500, &error.message)]
    }
}
