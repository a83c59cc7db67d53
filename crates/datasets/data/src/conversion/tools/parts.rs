//! Flattens the multi-part messages of Anthropic, Gemini and LLaMA-Factory, which mix text,
//! reasoning, tool calls and tool results.

use serde_json::{Value, json};

use super::{messages::message_text, parse_if_string};
use crate::formats::reasoning::{read_reasoning, reasoning_part};

enum ContentPart {
    Text(String),
    Thought,
    Call(Value),
    Result(String),
}

/// Converts a message to OpenAI's format, in which each tool result is a separate message before
/// the remaining content. A message with an unknown part, such as an image, is returned unchanged.
pub(super) fn plain(turn: &Value) -> Vec<Value> {
    let parts = turn.get("parts").or_else(|| turn.get("content"));
    let read = |parts: &Vec<Value>| {
        parts
            .iter()
            .map(ContentPart::read)
            .collect::<Option<Vec<_>>>()
    };
    let Some(parts) = parts.and_then(Value::as_array).and_then(read) else {
        return vec![turn.clone()];
    };
    let (mut texts, mut calls, mut turns) = (Vec::new(), Vec::new(), Vec::new());
    for part in parts {
        match part {
            ContentPart::Text(text) => texts.push(text),
            ContentPart::Thought => {}
            ContentPart::Call(call) => calls.push(call),
            ContentPart::Result(text) => turns.push(json!({"role": "tool", "content": text})),
        }
    }
    if turns.is_empty() || !texts.is_empty() {
        let mut turn = turn.clone();
        if let Some(reasoning) = read_reasoning(&turn) {
            turn["reasoning_content"] = reasoning.into();
        }
        turn["content"] = texts.join("\n").into();
        if !calls.is_empty() {
            turn["tool_calls"] = calls.into();
        }
        turns.push(turn);
    }
    turns
}

impl ContentPart {
    fn read(part: &Value) -> Option<Self> {
        let either = |names: [&str; 2]| names.into_iter().find_map(|name| part.get(name));
        if let Some(call) = either(["functionCall", "function_call"]) {
            return Some(Self::Call(call.clone()));
        }
        if let Some(result) = either(["functionResponse", "function_response"]) {
            return message_text(&json!({"content": result["response"]})).map(Self::Result);
        }
        match part["type"].as_str() {
            _ if reasoning_part(part).is_some() => Some(Self::Thought),
            Some("tool_call") => Some(Self::Call(parse_if_string(part.get("value")?))),
            Some("tool_use") => {
                let call = json!({"name": part["name"], "arguments": part["input"]});
                Some(Self::Call(call))
            }
            Some("tool_result") => message_text(part).map(Self::Result),
            _ => {
                let text = either(["text", "value"])?.as_str()?;
                Some(Self::Text(text.to_owned()))
            }
        }
    }
}
