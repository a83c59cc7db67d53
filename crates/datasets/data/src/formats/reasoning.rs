//! Reads the reasoning that a dataset's message has in a field or in parts of its content.

use serde_json::Value;
use tina_reply::ThinkBlock;

/// The keys under which APIs and datasets store the reasoning of a message.
pub(crate) const REASONING_KEYS: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];

/// Reads the reasoning that a dataset's message has in a field or in parts of its content.
pub(crate) fn read_reasoning(message: &Value) -> Option<String> {
    let mut fields = REASONING_KEYS
        .iter()
        .filter_map(|key| message[*key].as_str());
    if let Some(field) = fields.find(|text| !text.trim().is_empty()) {
        // Some datasets keep the tags in the field.
        let reasoning = ThinkBlock::at_start(field).map_or(field, |block| block.reasoning);
        return Some(reasoning.to_owned());
    }

    let parts = message
        .get("parts")
        .or(message.get("content"))?
        .as_array()?;
    let texts: Vec<String> = parts.iter().filter_map(reasoning_part).collect();
    Some(texts.join("\n")).filter(|text| !text.trim().is_empty())
}

/// Returns the text of a content part that holds reasoning, in the format of Anthropic, Gemini,
/// Mistral or LLaMA-Factory. The text of redacted reasoning is empty.
pub(crate) fn reasoning_part(part: &Value) -> Option<String> {
    let has_type = matches!(
        part["type"].as_str(),
        Some("reasoning" | "thinking" | "redacted_thinking")
    );
    if !has_type && part["thought"] != true {
        return None;
    }
    Some(part_text(part))
}

/// Collects the text of a content part, which may itself consist of parts.
pub(crate) fn part_text(part: &Value) -> String {
    match part {
        Value::String(text) => text.clone(),
        Value::Array(parts) => parts.iter().map(part_text).collect::<Vec<_>>().join("\n"),
        Value::Object(fields) => {
            let keys = REASONING_KEYS.iter().chain(&["text", "value", "content"]);
            let mut texts = keys.filter_map(|key| fields.get(*key)).map(part_text);
            texts.find(|text| !text.is_empty()).unwrap_or_default()
        }
        _ => String::new(),
    }
}
