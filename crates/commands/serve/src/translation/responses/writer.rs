//! Writes Responses API output, either complete or as streaming events.

use serde_json::{Map, Value, json};

use super::{joined_name, tools_of_namespace};
use crate::{
    ApiError,
    request::Fields,
    translation::{Change, ContentBlock, ResponseFormat, ResponseState},
};

/// Serializes the response to one request.
#[derive(Debug)]
pub(crate) struct Responses {
    /// The request fields that are echoed back in the response.
    repeated: Map<String, Value>,
    tools: Vec<Tool>,
}

/// A tool that the request offers.
#[derive(Debug)]
struct Tool {
    /// The name that the model sees.
    shown: String,
    name: Value,
    /// The tool's namespace, or null.
    namespace: Value,
    takes_text: bool,
}

impl Tool {
    /// Lists the offered tools, flattening namespaces.
    fn all(offered: &[Value], namespace: &Value) -> Vec<Self> {
        let tool = |tool: &Value| match tools_of_namespace(tool) {
            Some(tools) => Self::all(tools, &tool["name"]),
            None => vec![Self {
                shown: joined_name(namespace, &tool["name"]),
                name: tool["name"].clone(),
                namespace: namespace.clone(),
                takes_text: tool["type"] == "custom",
            }],
        };
        offered.iter().flat_map(tool).collect()
    }
}

impl Responses {
    pub(crate) fn new(request: &Map<String, Value>) -> Self {
        let defaults = json!({
            "instructions": null, "max_output_tokens": null, "metadata": {}, "parallel_tool_calls": true,
            "reasoning": null, "temperature": null, "text": {"format": {"type": "text"}},
            "tool_choice": "auto", "tools": [], "top_p": null, "truncation": "disabled",
        });
        let mut repeated = defaults.as_object().cloned().unwrap_or_default();
        for (name, value) in &mut repeated {
            if let Some(own) = Fields(request).value(name) {
                *value = own.clone();
            }
        }
        let offered = repeated["tools"].as_array().map_or(&[][..], Vec::as_slice);
        Self {
            tools: Tool::all(offered, &Value::Null),
            repeated,
        }
    }

    /// Returns the response object with the given status, without its output items.
    fn envelope(&self, answer: &ResponseState, status: &str) -> Value {
        let mut response = json!({
            "id": format!("resp_{}", answer.id), "object": "response", "created_at": answer.created,
            "status": status, "model": answer.model, "output": [], "error": null,
            "incomplete_details": null, "previous_response_id": null, "store": false, "usage": null,
        });
        for (name, value) in &self.repeated {
            response[name] = value.clone();
        }
        response
    }

    /// Returns the tool that a tool call block refers to.
    fn tool(&self, part: &ContentBlock) -> Option<&Tool> {
        let ContentBlock::Call { name, .. } = part else {
            return None;
        };
        self.tools.iter().find(|tool| tool.shown == *name)
    }

    /// Returns the input text of a custom tool call, or `None` for any other block.
    fn custom_input(&self, part: &ContentBlock) -> Option<Value> {
        match part {
            ContentBlock::Call { arguments, .. } if self.tool(part)?.takes_text => {
                let arguments: Value = serde_json::from_str(arguments).unwrap_or_default();
                Some(arguments["input"].as_str().unwrap_or_default().into())
            }
            _ => None,
        }
    }

    /// Converts a content block to an output item. If `done` is false, the item has just started
    /// and has no content.
    fn item(&self, answer: &ResponseState, at: usize, done: bool) -> Value {
        let part = &answer.parts.all[at];
        let status = match (done, answer.ending.reason) {
            (false, _) => "in_progress",
            (true, "length") => "incomplete",
            _ => "completed",
        };
        let content = if done {
            json!([content(part)])
        } else {
            json!([])
        };
        let mut item = match part {
            ContentBlock::Thought { close, .. } => json!({
                "type": "reasoning", "summary": [], "content": content,
                "encrypted_content": done.then_some(close),
            }),
            ContentBlock::Text { .. } => {
                json!({"type": "message", "role": "assistant", "content": content})
            }
            ContentBlock::Call {
                id,
                name,
                arguments,
            } => match self.custom_input(part) {
                Some(input) => json!({
                    "type": "custom_tool_call", "call_id": id, "name": name,
                    "input": if done { input } else { "".into() },
                }),
                None => json!({
                    "type": "function_call", "call_id": id, "name": name,
                    "arguments": if done { arguments } else { "" },
                }),
            },
        };
        if let Some(tool) = self.tool(part).filter(|tool| !tool.namespace.is_null()) {
            item["name"] = tool.name.clone();
            item["namespace"] = tool.namespace.clone();
        }
        item["id"] = item_id(answer, at).into();
        item["status"] = status.into();
        item
    }

    fn event(kind: &str, response: Value) -> Value {
        json!({"type": kind, "response": response})
    }
}

fn item_id(answer: &ResponseState, part: usize) -> String {
    let prefix = match answer.parts.all[part] {
        ContentBlock::Thought { .. } => "rs",
        ContentBlock::Text { .. } => "msg",
        ContentBlock::Call { .. } => "fc",
    };
    format!("{prefix}_{}_{part}", answer.id)
}

/// Returns the single content entry of a reasoning or text item.
fn content(part: &ContentBlock) -> Value {
    match part {
        ContentBlock::Thought { text, .. } => json!({"type": "reasoning_text", "text": text}),
        ContentBlock::Text { text, logprobs } => json!({
            "type": "output_text", "text": text, "annotations": [], "logprobs": logprobs,
        }),
        ContentBlock::Call { .. } => Value::Null,
    }
}

impl ResponseFormat for Responses {
    fn numbers_events(&self) -> bool {
        true
    }

    fn whole(&self, answer: &ResponseState) -> Value {
        let is_cut = answer.ending.reason == "length";
        let status = if is_cut { "incomplete" } else { "completed" };
        let mut response = self.envelope(answer, status);
        if is_cut {
            response["incomplete_details"] = json!({"reason": "max_output_tokens"});
        }
        let items = (0..answer.parts.all.len()).map(|at| self.item(answer, at, true));
        response["output"] = items.collect();
        response["usage"] = json!({
            "input_tokens": answer.prompt_tokens, "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
            "output_tokens": answer.sampled_tokens,
            "output_tokens_details": {"reasoning_tokens": answer.thought_tokens},
            "total_tokens": answer.prompt_tokens + answer.sampled_tokens,
        });
        response
    }

    fn begin(&self, answer: &ResponseState) -> Vec<Value> {
        let response = self.envelope(answer, "in_progress");
        let kinds = ["response.created", "response.in_progress"];
        kinds
            .map(|kind| Self::event(kind, response.clone()))
            .to_vec()
    }

    fn change(&self, answer: &ResponseState, at: usize, change: &Change) -> Vec<Value> {
        let part = &answer.parts.all[at];
        let event = |kind: &str, mut fields: Value| {
            fields["type"] = format!("response.{kind}").into();
            fields["output_index"] = at.into();
            if !kind.starts_with("output_item") {
                fields["item_id"] = item_id(answer, at).into();
                if !matches!(part, ContentBlock::Call { .. }) {
                    fields["content_index"] = 0.into();
                }
            }
            fields
        };
        let input = self.custom_input(part);
        let name = match part {
            ContentBlock::Thought { .. } => "reasoning_text",
            ContentBlock::Text { .. } => "output_text",
            ContentBlock::Call { .. } if input.is_some() => "custom_tool_call_input",
            ContentBlock::Call { .. } => "function_call_arguments",
        };
        let has_content = !matches!(part, ContentBlock::Call { .. });
        let mut events = Vec::new();
        match change {
            Change::Begins => {
                events.push(event(
                    "output_item.added",
                    json!({"item": self.item(answer, at, false)}),
                ));
                if has_content {
                    let mut empty = content(part);
                    empty["text"] = "".into();
                    events.push(event("content_part.added", json!({ "part": empty })));
                }
            }
            Change::Grows(more) => {
                // The arguments of a tool call arrive in a single delta.
                let mut fields = json!({"delta": input.unwrap_or_else(|| more.as_str().into())});
                if let ContentBlock::Text { logprobs, .. } = part {
                    // Log-probs arrive in a single delta, together with their text.
                    fields["logprobs"] = logprobs.clone().into();
                }
                events.push(event(&format!("{name}.delta"), fields));
            }
            Change::Ends => {
                let whole = match part {
                    ContentBlock::Thought { text, .. } => json!({ "text": text }),
                    ContentBlock::Text { text, logprobs } => {
                        json!({"text": text, "logprobs": logprobs})
                    }
                    ContentBlock::Call {
                        name, arguments, ..
                    } => match input {
                        Some(input) => json!({ "input": input }),
                        None => {
                            let own = self.tool(part).map(|tool| &tool.name);
                            json!({"name": own.unwrap_or(&json!(name)), "arguments": arguments})
                        }
                    },
                };
                events.push(event(&format!("{name}.done"), whole));
                if has_content {
                    events.push(event("content_part.done", json!({"part": content(part)})));
                }
                events.push(event(
                    "output_item.done",
                    json!({"item": self.item(answer, at, true)}),
                ));
            }
        }
        events
    }

    fn end(&self, answer: &ResponseState) -> Vec<Value> {
        let response = self.whole(answer);
        let status = response["status"].as_str().unwrap_or_default();
        vec![Self::event(&format!("response.{status}"), response)]
    }

    fn fail(&self, answer: &ResponseState, error: &ApiError) -> Vec<Value> {
        let mut response = self.envelope(answer, "failed");
        response["error"] = json!({"code": "server_error", "message": error.message});
        vec![Self::event("response.failed", response)]
    }
}
