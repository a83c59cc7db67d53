//! Turns a conversation into a prompt, with the model's chat template.

use serde_json::{Map, Value};

use tina_chat::Renderer;
use tina_model::{ChatMessage, ChatRole, ChatToolCall};
use tina_reply::ThinkBlock;

use crate::{ApiError, ChatFormat, UserPromptTemplate, request::Fields};

/// The roles of messages. `developer` is OpenAI's new name for `system`.
const ROLES: [&str; 5] = ["system", "developer", "user", "assistant", "tool"];

pub(crate) fn prompt(
    fields: Fields<'_>,
    tools: &[Value],
    format: &ChatFormat,
) -> Result<Vec<u32>, ApiError> {
    let text = text(fields, tools, format, None)?;
    let tokens = format.text.tokenizer.encode(&text);
    tokens.map_err(|error| ApiError::field("messages", error))
}

/// Returns the chat template renderer with the request's options applied.
pub(crate) fn renderer<'a>(
    fields: Fields<'_>,
    tools: &'a [Value],
    format: &'a ChatFormat,
) -> Result<Renderer<'a>, ApiError> {
    let Some(template) = &format.text.chat else {
        let problem = "there is no chat template, because the run has data.chat = false or the \
                       model has none; use /v1/completions";
        return Err(ApiError::field("messages", problem));
    };
    if fields.get("continue_final_message")?.unwrap_or(false) {
        let problem = "is not supported; use /v1/completions with the text so far";
        return Err(ApiError::field("continue_final_message", problem));
    }
    let mut arguments: Map<String, Value> = fields.get("chat_template_kwargs")?.unwrap_or_default();
    // As in vLLM, these fields are variables of the template, which decides what they mean.
    for name in ["reasoning_effort", "documents", "enable_thinking"] {
        if let Some(value) = fields.value(name) {
            arguments.entry(name).or_insert_with(|| value.clone());
        }
    }
    if fields
        .value("reasoning_effort")
        .is_some_and(|effort| effort == "none")
    {
        arguments.entry("enable_thinking").or_insert(false.into());
    }
    let renderer = Renderer::new(template, &format.text.tokenizer, tools, arguments);
    let begins = fields.get("add_generation_prompt")?.unwrap_or(true);
    Ok(renderer.with_generation_prompt(begins))
}

/// Renders a request's `messages` with the chat template.
pub(crate) fn text(
    fields: Fields<'_>,
    tools: &[Value],
    format: &ChatFormat,
    ask: Option<&UserPromptTemplate>,
) -> Result<String, ApiError> {
    let renderer = renderer(fields, tools, format)?;
    let given: Vec<Map<String, Value>> = fields.get("messages")?.unwrap_or_default();
    let messages = given.iter().enumerate();
    let mut messages = messages
        .map(|(at, given)| message(Fields(given)).map_err(|error| within(at, &error)))
        .collect::<Result<Vec<_>, _>>()?;
    if messages.is_empty() {
        return Err(ApiError::field(
            "messages",
            "must contain one or more messages",
        ));
    }
    if let Some(ask) = ask.filter(|ask| ask.every_turn || (messages.len() == 1 && tools.is_empty()))
    {
        let asked = messages
            .iter_mut()
            .filter(|message| message.role == ChatRole::User);
        for content in asked.filter_map(|message| message.content.as_mut()) {
            *content = ask.template.apply(content);
        }
    }
    if format.text.tokenizer.reply_format().has_own_delimiters() {
        messages.iter_mut().for_each(move_reasoning_to_its_field);
    }
    let text = renderer.conversation(messages, format.system.clone());
    text.map_err(|error| ApiError::field("messages", error))
}

/// Takes a think block out of a reply's content, so that the template writes it in its own delimiters.
fn move_reasoning_to_its_field(message: &mut ChatMessage) {
    if message.role == ChatRole::Assistant
        && let Some(ThinkBlock {
            reasoning,
            rest: Some(rest),
        }) = ThinkBlock::at_start(message.text())
    {
        let (reasoning, rest) = (reasoning.trim().to_owned(), rest.trim_start().to_owned());
        message.reasoning.get_or_insert(reasoning);
        message.content = Some(rest);
    }
}

fn within(at: usize, error: &ApiError) -> ApiError {
    let name = error.param.as_deref().unwrap_or_default();
    let problem = error.message.trim_start_matches(name);
    let name = format!("messages[{at}].{name}");
    ApiError::field(name, problem.trim_start_matches(": "))
}

/// Validates a message of a request.
fn message(given: Fields<'_>) -> Result<ChatMessage, ApiError> {
    let role = given.get::<String>("role")?.unwrap_or_default();
    if !ROLES.contains(&&*role) {
        let problem = format!("{role:?} is not one of {}", ROLES.join(", "));
        return Err(ApiError::field("role", problem));
    }
    let role = if role == "developer" { "system" } else { &role };
    let content = given.value("content");
    let content = content.map(|content| content_text(content, "content"));
    let calls: Vec<Value> = given.get("tool_calls")?.unwrap_or_default();
    Ok(ChatMessage {
        role: ChatRole::from_name(role),
        content: content.transpose()?,
        reasoning: given.get("reasoning_content")?.or(given.get("reasoning")?),
        tool_calls: calls.iter().map(tool_call).collect::<Result<_, _>>()?,
        tool_call_id: given.get("tool_call_id")?,
        name: given.get("name")?,
    })
}

fn tool_call(given: &Value) -> Result<ChatToolCall, ApiError> {
    let function = &given["function"];
    let Some((name, arguments)) = function["name"].as_str().zip(function.get("arguments")) else {
        let problem = "each tool call needs function.name and function.arguments";
        return Err(ApiError::field("tool_calls", problem));
    };

    // OpenAI's clients send the arguments as a JSON string, but chat templates expect an object.
    let parsed = arguments
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok());
    Ok(ChatToolCall {
        id: given["id"].as_str().map(str::to_owned),
        name: name.to_owned(),
        arguments: parsed.unwrap_or_else(|| arguments.clone()),
    })
}

/// Returns the text of a message's content. Parts are joined by newlines, as in vLLM and llama.cpp.
/// A refusal in an earlier assistant message counts as text.
pub(crate) fn content_text(content: &Value, field: &str) -> Result<String, ApiError> {
    let parts = match content {
        Value::Null => return Ok(String::new()),
        Value::String(text) => return Ok(text.clone()),
        Value::Array(parts) => parts,
        _ => {
            let problem = "must be a string or a list of content parts";
            return Err(ApiError::field(field, problem));
        }
    };
    let texts = parts.iter().map(|part| {
        // The results of Claude Code's tool search contain only tool names.
        let mut names = ["text", "refusal", "tool_name"].into_iter();
        let text = names.find_map(|name| part[name].as_str());
        // Anthropic's document blocks are supported if they are plain text.
        let document = Some(&part["source"]).filter(|source| source["type"] == "text");
        let text = text.or_else(|| document?["data"].as_str());
        text.ok_or_else(|| {
            let kind = &part["type"];
            let problem =
                format!("content of type {kind} is not supported; the model accepts only text");
            ApiError::field(field, problem)
        })
    });
    Ok(texts.collect::<Result<Vec<&str>, _>>()?.join("\n"))
}

#[cfg(test)]
mod tests;
