//! Renders tool definitions and earlier tool calls as plain text, for chat templates without tool
//! support. It uses the model's native format if the special tokens reveal it, and otherwise the
//! Hermes format of Qwen.

use serde_json::Value;
use tina_model_files::{ChatToolCall, Tokenizer};
use tina_reply::calls::CallLayout;

const PLACEHOLDER: &str = "@name@";

pub(super) fn description(tools: &[Value], tokenizer: &Tokenizer) -> String {
    if is_token("<|/tool|>", tokenizer) {
        let functions: Value = tools.iter().map(|tool| tool["function"].clone()).collect();
        return format!("<|tool|>{}<|/tool|>", json(&functions));
    }
    let tools: Vec<String> = tools.iter().map(Value::to_string).collect();
    format!(
        "# Tools\n\nYou may call one or more functions to assist with the user query.\n\nYou are provided with \
         function signatures within <tools></tools> XML tags:\n<tools>\n{}\n</tools>\n\nFor each function call, \
         return a json object with function name and arguments within <tool_call></tool_call> XML tags:\n\
         <tool_call>\n{{\"name\": <function-name>, \"arguments\": <args-json-object>}}\n</tool_call>",
        tools.join("\n")
    )
}

/// Writes the `tool_calls` of a message as text.
pub(super) fn calls(calls: &[ChatToolCall], tokenizer: &Tokenizer) -> String {
    if is_token("<|tool_call_start|>", tokenizer) {
        let calls: Vec<String> = calls.iter().map(python_call).collect();
        return format!("<|tool_call_start|>[{}]<|tool_call_end|>", calls.join(", "));
    }
    if is_token("[ARGS]", tokenizer) {
        let calls = calls
            .iter()
            .map(|call| format!("[TOOL_CALLS]{}[ARGS]{}", call.name, json(&call.arguments)));
        return calls.collect();
    }
    let calls = calls.iter().map(ChatToolCall::function);
    if is_token("<|tool_call|>", tokenizer) {
        let close = "<|/tool_call|>";
        let close = if is_token(close, tokenizer) {
            close
        } else {
            ""
        };
        let calls = json(&calls.collect());
        return format!("<|tool_call|>{calls}{close}");
    }
    let calls = calls.map(|call| format!("<tool_call>\n{}\n</tool_call>", json(&call)));
    calls.collect::<Vec<_>>().join("\n")
}

/// Returns the layout in which [`calls`] writes a call, unless its arguments aren't JSON.
pub(super) fn json_layout(name: &str, tokenizer: &Tokenizer) -> CallLayout {
    let call = ChatToolCall {
        id: None,
        name: PLACEHOLDER.to_owned(),
        arguments: serde_json::json!({}),
    };
    match calls(&[call], tokenizer).split_once("{}") {
        Some((before, after)) => CallLayout::new(before, after, PLACEHOLDER, name),
        None => hermes_layout(name),
    }
}

pub(super) fn hermes_layout(name: &str) -> CallLayout {
    let before = format!("<tool_call>\n{{\"name\": \"{PLACEHOLDER}\", \"arguments\": ");
    CallLayout::new(&before, "}\n</tool_call>", PLACEHOLDER, name)
}

/// Renders a tool result for a template without a `tool` role.
pub(super) fn result(content: &str) -> String {
    format!("<tool_response>\n{content}\n</tool_response>")
}

/// Whether the tool call delimiter `mark` is a single token, which implies that the model was
/// trained to use it.
fn is_token(mark: &str, tokenizer: &Tokenizer) -> bool {
    tokenizer.encode(mark).is_ok_and(|tokens| tokens.len() == 1)
}

fn python_call(call: &ChatToolCall) -> String {
    let arguments = call.arguments.as_object().into_iter().flatten();
    let arguments =
        arguments.map(|(name, value)| format!("{name}={}", serialize(value, Style::Python)));
    let name = &call.name;
    format!("{name}({})", arguments.collect::<Vec<_>>().join(", "))
}

/// Serializes JSON with the spacing of Python's `json.dumps`, which models have seen in training.
pub(super) fn json(value: &Value) -> String {
    serialize(value, Style::Json)
}

#[derive(Clone, Copy)]
enum Style {
    Json,
    Python,
}

fn serialize(value: &Value, style: Style) -> String {
    match (value, style) {
        (Value::Object(fields), _) => {
            let fields = fields.iter().map(|(name, value)| {
                format!(
                    "{}: {}",
                    Value::from(name.as_str()),
                    serialize(value, style)
                )
            });
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        (Value::Array(items), _) => {
            let items: Vec<String> = items.iter().map(|item| serialize(item, style)).collect();
            format!("[{}]", items.join(", "))
        }
        (Value::Null, Style::Python) => "None".to_owned(),
        (Value::Bool(true), Style::Python) => "True".to_owned(),
        (Value::Bool(false), Style::Python) => "False".to_owned(),
        _ => value.to_string(),
    }
}
