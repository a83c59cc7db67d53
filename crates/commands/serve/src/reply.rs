//! Writes responses in OpenAI's format, either complete or as streaming chunks.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::LazyLock,
};

use serde_json::{Value, json};
use tina_reply::calls::ParsedToolCall;

use crate::{
    ApiError,
    choice::{Choice, Delta},
    request::GenerationRequest,
};

/// Writes the response to one request in an API's format. The streaming methods return server-sent
/// events as text.
pub(crate) trait ResponseWriter: std::fmt::Debug + Send + Sync {
    fn whole(&mut self, reply: &Reply, choices: &mut [Choice]) -> Result<Value, ApiError>;
    /// Returns the events for a choice's new output.
    fn events(&mut self, reply: &Reply, choice: &mut Choice) -> Result<String, ApiError>;
    /// Returns the events that end the stream after the last choice has finished.
    fn end(&mut self, reply: &Reply, choices: &[Choice]) -> String;
    /// The events that end a stream with an error.
    fn fail(&mut self, reply: &Reply, error: &ApiError) -> String;
}

/// Writes OpenAI's completions and chat completions.
#[derive(Debug)]
pub(crate) struct CompletionWriter;

fn event(data: impl std::fmt::Display) -> String {
    format!("data: {data}\n\n")
}

impl ResponseWriter for CompletionWriter {
    fn whole(&mut self, reply: &Reply, choices: &mut [Choice]) -> Result<Value, ApiError> {
        Ok(reply.whole(choices))
    }

    fn events(&mut self, reply: &Reply, choice: &mut Choice) -> Result<String, ApiError> {
        Ok(reply.chunks(choice).into_iter().map(event).collect())
    }

    fn end(&mut self, reply: &Reply, choices: &[Choice]) -> String {
        reply.usage_chunk(choices).map(event).unwrap_or_default() + &event("[DONE]")
    }

    fn fail(&mut self, _: &Reply, error: &ApiError) -> String {
        event(error.json())
    }
}

fn tool_calls(calls: &[(String, ParsedToolCall)]) -> Value {
    let calls = calls.iter().enumerate().map(|(at, (id, call))| {
        let function = json!({"name": call.name, "arguments": call.arguments});
        json!({"index": at, "id": id, "type": "function", "function": function})
    });
    calls.collect()
}

pub(crate) fn usage(prompt: usize, completion: usize) -> Value {
    json!({
        "prompt_tokens": prompt, "completion_tokens": completion, "total_tokens": prompt + completion,
    })
}

/// The request and the response metadata that all its choices share.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    /// An id that is unique within this process.
    pub(crate) id: u64,
    /// The Unix time in seconds.
    pub(crate) created: u64,
    pub(crate) model: String,
    pub(crate) plan: GenerationRequest,
}

impl Reply {
    /// Returns the response id without the API's prefix.
    pub(crate) fn name(&self) -> String {
        // Two servers of one run must not issue the same id, because feedback refers to it.
        static SERVER: LazyLock<u32> = LazyLock::new(|| RandomState::new().hash_one(0) as u32);
        format!("{}-{:08x}-{}", self.created, *SERVER, self.id)
    }

    fn envelope(&self, chunk: bool, choices: Vec<Value>) -> Value {
        let (prefix, object) = match (self.plan.chat, chunk) {
            (true, false) => ("chatcmpl", "chat.completion"),
            (true, true) => ("chatcmpl", "chat.completion.chunk"),
            (false, _) => ("cmpl", "text_completion"),
        };
        json!({
            "id": format!("{prefix}-{}", self.name()),
            "object": object, "created": self.created, "model": self.model, "choices": choices,
        })
    }

    fn usage(&self, choices: &[Choice]) -> Value {
        let prompt: usize = self.plan.prompts.iter().map(Vec::len).sum();
        let completion: usize = choices.iter().map(|choice| choice.tokens.len()).sum();
        usage(prompt, completion)
    }

    pub(crate) fn whole(&self, choices: &[Choice]) -> Value {
        let one = |choice: &Choice| {
            let mut one = json!({"index": choice.index});
            if self.plan.chat {
                let calls = choice.calls(self);
                let silent = choice.text.is_empty() && !calls.is_empty();
                let content = (!silent).then(|| self.plan.opened_reasoning.clone() + &choice.text);
                one["message"] = json!({"role": "assistant", "content": content});
                if let Some(thoughts) = choice.thoughts() {
                    one["message"]["reasoning_content"] = thoughts.into();
                }
                if !calls.is_empty() {
                    one["message"]["tool_calls"] = tool_calls(&calls);
                }
            } else {
                one["text"] = choice.text.clone().into();
            }
            self.ending(&mut one, choice);
            one["logprobs"] = choice.logprobs.clone();
            one
        };
        let mut answer = self.envelope(false, choices.iter().map(one).collect());
        answer["usage"] = self.usage(choices);
        if self.plan.token_ids {
            answer["prompt_token_ids"] = json!(self.plan.prompts.first());
        }
        answer
    }

    /// Adds the finish reason, and the token ids if they were requested.
    fn ending(&self, one: &mut Value, choice: &Choice) {
        one["finish_reason"] = json!(choice.end.as_ref().map(|end| end.reason));
        one["stop_reason"] = json!(choice.end.as_ref().map(|end| &end.stop));
        if self.plan.token_ids {
            one["token_ids"] = json!(choice.tokens);
        }
    }

    /// Returns the streaming chunks for a choice's new output.
    pub(crate) fn chunks(&self, choice: &mut Choice) -> Vec<Value> {
        let index = choice.index;
        let chunk = |delta: Value, logprobs: Value| {
            let mut one = json!({"index": index, "logprobs": logprobs, "finish_reason": null});
            if self.plan.chat {
                one["delta"] = delta;
            } else {
                one["text"] = delta["content"].as_str().unwrap_or_default().into();
            }
            one
        };
        let deltas = choice.take_deltas(self).into_iter();
        let chunks = deltas.map(|delta| match delta {
            Delta::Begin => {
                let content = &self.plan.opened_reasoning;
                chunk(
                    json!({"role": "assistant", "content": content}),
                    Value::Null,
                )
            }
            Delta::Reasoning(thoughts) => {
                chunk(json!({"reasoning_content": thoughts}), Value::Null)
            }
            Delta::Text { text, logprobs } => chunk(json!({"content": text}), logprobs),
            Delta::ToolCalls(calls) => {
                chunk(json!({"tool_calls": tool_calls(&calls)}), Value::Null)
            }
            Delta::End { .. } => {
                let mut last = chunk(json!({}), Value::Null);
                self.ending(&mut last, choice);
                last
            }
        });
        chunks.map(|one| self.envelope(true, vec![one])).collect()
    }

    /// Returns the final usage chunk if the request set `include_usage`.
    pub(crate) fn usage_chunk(&self, choices: &[Choice]) -> Option<Value> {
        let mut chunk = self.envelope(true, Vec::new());
        chunk["usage"] = self.usage(choices);
        self.plan.usage.then_some(chunk)
    }
}

#[cfg(test)]
mod formats;
#[cfg(test)]
mod tests;
