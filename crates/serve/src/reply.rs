//! Turns tokens into an answer as they come, and writes it in OpenAI's format, whole or in chunks.

use serde_json::{Value, json};
use tina_form::ThoughtReader;
use tina_model::{ModelError, TextStream, Tokenizer};
use tina_proto::v1::FinishReason;
use tina_reward::calls::{self, Call, before};

use crate::{ApiError, request::Plan};

/// What an answer has gained since a stream was last told of it. Each API writes these in its own way.
#[derive(Clone, Debug)]
pub(crate) enum Delta {
    Begin,
    /// The thoughts before an answer of a given form.
    Thoughts(String),
    Text {
        text: String,
        logprobs: Value,
    },
    /// Calls of functions, each with its id.
    Calls(Vec<(String, Call)>),
    End {
        ending: Ending,
        tokens: usize,
    },
}

/// Why an answer has ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ending {
    /// OpenAI's `finish_reason`.
    pub(crate) reason: &'static str,
    /// The stop string that was found.
    pub(crate) stop: Option<String>,
}

/// Writes the answer to one request in the format of an API. Events are the text of server-sent events.
pub(crate) trait AnswerWriter: std::fmt::Debug + Send + Sync {
    fn whole(&mut self, reply: &Reply, choices: &mut [Choice]) -> Result<Value, ApiError>;
    /// The events for what a choice has gained.
    fn events(&mut self, reply: &Reply, choice: &mut Choice) -> Result<String, ApiError>;
    /// The events that follow the last choice's end.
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

impl AnswerWriter for CompletionWriter {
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

/// An answer that is being sampled.
#[derive(Debug)]
pub(crate) struct Choice {
    index: usize,
    pub(crate) tokens: Vec<u32>,
    stream: TextStream,
    /// Takes the model's thoughts out of an answer of a given form.
    thoughts: Option<ThoughtReader>,
    /// Whether a stream has been told the thoughts.
    told_thoughts: bool,
    /// Whether the request has tools. Then the marks around calls are part of the text.
    has_tools: bool,
    text: String,
    /// Where the answer begins in `text`. An echoed prompt stands before it.
    begin: usize,
    /// How much of `text` has been sent to a stream.
    told: usize,
    /// Whether a stream has been told the role.
    introduced: bool,
    /// The calls that follow `text`.
    calls: Vec<Call>,
    pub(crate) logprobs: Value,
    end: Option<Ending>,
}

impl Choice {
    /// An answer without tokens, after the text `echo`.
    pub(crate) fn new(index: usize, echo: String, plan: &Plan) -> Self {
        let has_tools = !plan.tools.is_empty();
        Self {
            index,
            tokens: Vec::new(),
            stream: TextStream::new(!has_tools),
            thoughts: None,
            told_thoughts: false,
            has_tools,
            begin: echo.len(),
            text: echo,
            told: 0,
            introduced: false,
            calls: Vec::new(),
            logprobs: Value::Null,
            end: None,
        }
    }

    /// The same for an answer of a given form, which the model's thoughts are no part of.
    pub(crate) fn after_thoughts(self, prompt: &[u32], by: &Tokenizer) -> Result<Self, ModelError> {
        let thoughts = Some(ThoughtReader::new(prompt, by)?);
        Ok(Self { thoughts, ..self })
    }

    /// The thoughts before an answer of a given form, once they are complete.
    fn thoughts(&self) -> Option<&str> {
        let is_last = self.end.is_some();
        self.thoughts.as_ref()?.thoughts(is_last)
    }

    pub(crate) fn push(&mut self, mut tokens: &[u32], by: &Tokenizer) -> Result<(), ModelError> {
        self.tokens.extend(tokens);
        if let Some(thoughts) = &mut self.thoughts {
            let (text, rest) = thoughts.take(tokens, by)?;
            self.text += &text;
            tokens = rest;
        }
        let told = if self.has_tools {
            tina_chat::without_other_specials(tokens, by)?
        } else {
            tokens.to_vec()
        };
        self.text += &self.stream.push(by, &told, false)?;
        Ok(())
    }

    /// Ends the answer after its last token: cuts off text that isn't part of it, and finds calls.
    pub(crate) fn finish(
        &mut self,
        reason: FinishReason,
        reply: &Reply,
        by: &Tokenizer,
    ) -> Result<(), ModelError> {
        self.text += &self.stream.push(by, &[], true)?;
        let answer = &self.text[self.begin..];
        let stops = reply.plan.stop.iter();
        let found = stops.filter_map(|stop| Some((answer.find(stop)?, stop)));
        let stop = found.min();
        let mut finish = match reason {
            FinishReason::Length => "length",
            _ => "stop",
        };
        let cut = stop.map(|(at, _)| self.begin + at);
        let stop = stop.map(|(_, stop)| stop.clone());
        self.text.truncate(cut.unwrap_or(self.text.len()));
        if self.has_tools
            && let Some((before, found)) = calls::calls(&self.text, &reply.plan.tools)
        {
            self.text.truncate(before);
            self.calls = found;
            finish = "tool_calls";
        }
        self.end = Some(Ending {
            reason: finish,
            stop,
        });
        Ok(())
    }

    /// What was answered, as a correction has it: the calls if there are any, and else the text.
    pub(crate) fn answer(&self) -> Value {
        if self.calls.is_empty() {
            return self.text[self.begin..].into();
        }
        let call = |Call { name, arguments }: &Call| json!({"name": name, "arguments": serde_json::from_str::<Value>(arguments).unwrap_or_default()});
        self.calls.iter().map(call).collect()
    }

    /// Its calls, each with its id. An id has nine digits, since Mistral's templates refuse any other.
    pub(crate) fn calls(&self, reply: &Reply) -> Vec<(String, Call)> {
        let id = |at| {
            format!(
                "{:06}{}{:02}",
                reply.id % 1_000_000,
                self.index % 10,
                at % 100
            )
        };
        (0..).map(id).zip(self.calls.iter().cloned()).collect()
    }

    /// Returns what the answer has gained since the last call.
    pub(crate) fn take_deltas(&mut self, reply: &Reply) -> Vec<Delta> {
        let mut deltas = Vec::new();
        if reply.plan.chat && !std::mem::replace(&mut self.introduced, true) {
            deltas.push(Delta::Begin);
        }
        if let Some(thoughts) = self.thoughts().filter(|_| !self.told_thoughts) {
            deltas.push(Delta::Thoughts(thoughts.to_owned()));
            self.told_thoughts = true;
        }
        let (text, logprobs) = (self.news(reply), self.logprobs.take());
        if !text.is_empty() || !logprobs.is_null() {
            deltas.push(Delta::Text { text, logprobs });
        }
        if !self.calls.is_empty() {
            deltas.push(Delta::Calls(self.calls(reply)));
        }
        let tokens = self.tokens.len();
        deltas.extend(self.end.clone().map(|ending| Delta::End { ending, tokens }));
        deltas
    }

    /// The text that can be sent to a stream now. Text that may be cut off later, or may become a
    /// call, is held back.
    fn news(&mut self, reply: &Reply) -> String {
        let plan = &reply.plan;
        let rest = self.text.get(self.told..).unwrap_or_default();
        let ready = if self.end.is_some() {
            rest.len()
        } else if plan.ranked.is_some() {
            // Log-probs are sent at the end, together with their text.
            0
        } else {
            let stops = plan.stop.iter().map(|stop| before(rest, stop));
            let ready = stops.fold(rest.len(), usize::min);
            if self.has_tools {
                calls::certainly_text(&rest[..ready], self.told == 0, &plan.tools)
            } else {
                ready
            }
        };
        let news = rest[..ready].to_owned();
        self.told += ready;
        news
    }
}

fn tool_calls(calls: &[(String, Call)]) -> Value {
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

/// What the answers of one request have in common.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    /// Unique in this process.
    pub(crate) id: u64,
    /// Seconds since 1970.
    pub(crate) created: u64,
    pub(crate) model: String,
    pub(crate) plan: Plan,
}

impl Reply {
    /// The part of its id that is the same in all APIs.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.created, self.id)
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
                let silent = choice.text.is_empty() && !choice.calls.is_empty();
                let content = (!silent).then_some(&choice.text);
                one["message"] = json!({"role": "assistant", "content": content});
                if let Some(thoughts) = choice.thoughts() {
                    one["message"]["reasoning_content"] = thoughts.into();
                }
                if !choice.calls.is_empty() {
                    one["message"]["tool_calls"] = tool_calls(&choice.calls(self));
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

    /// Adds why the answer ended, and its tokens.
    fn ending(&self, one: &mut Value, choice: &Choice) {
        one["finish_reason"] = json!(choice.end.as_ref().map(|end| end.reason));
        one["stop_reason"] = json!(choice.end.as_ref().map(|end| &end.stop));
        if self.plan.token_ids {
            one["token_ids"] = json!(choice.tokens);
        }
    }

    /// The chunks that a stream gets for a choice now.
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
            Delta::Begin => chunk(json!({"role": "assistant", "content": ""}), Value::Null),
            Delta::Thoughts(thoughts) => chunk(json!({"reasoning_content": thoughts}), Value::Null),
            Delta::Text { text, logprobs } => chunk(json!({"content": text}), logprobs),
            Delta::Calls(calls) => chunk(json!({"tool_calls": tool_calls(&calls)}), Value::Null),
            Delta::End { .. } => {
                let mut last = chunk(json!({}), Value::Null);
                self.ending(&mut last, choice);
                last
            }
        });
        chunks.map(|one| self.envelope(true, vec![one])).collect()
    }

    /// The last chunk, if the client asks for the usage.
    pub(crate) fn usage_chunk(&self, choices: &[Choice]) -> Option<Value> {
        let mut chunk = self.envelope(true, Vec::new());
        chunk["usage"] = self.usage(choices);
        self.plan.usage.then_some(chunk)
    }
}

#[cfg(test)]
mod tests;
