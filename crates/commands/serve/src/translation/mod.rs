//! Implements OpenAI's Responses API and Anthropic's Messages API on top of chat completions.
//! Requests are translated to chat completions, and the output deltas to the API's events or
//! complete response. This module does no I/O.
//!
//! `responses` and `anthropic` implement one API each, and share `conversation` and `parts`.

mod anthropic;
mod conversation;
mod parts;
mod responses;

use std::borrow::Cow;

use serde_json::{Map, Value};
use tina_model::Tokenizer;
use tina_reply::{ReasoningStream, ReplyStart};

use self::{
    anthropic::Messages,
    parts::{Change, ContentBlock, ContentBlocks},
    responses::Responses,
};
use crate::{
    ApiError,
    choice::{Choice, Delta, Ending},
    reply::{CompletionWriter, Reply, ResponseWriter},
    request::{Fields, GenerationRequest},
};

/// The API that a chat request uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChatApi {
    /// OpenAI's `/chat/completions`.
    Completions,
    /// OpenAI's `/responses`.
    Responses,
    /// Anthropic's `/messages`.
    Messages,
}

impl ChatApi {
    /// Translates a request to the equivalent chat completions request.
    pub fn to_chat(
        self,
        request: &Map<String, Value>,
    ) -> Result<Cow<'_, Map<String, Value>>, ApiError> {
        if self != Self::Completions {
            Fields(request).refuse("n", |count| count == 1)?;
        }
        match self {
            Self::Completions => Ok(Cow::Borrowed(request)),
            Self::Responses => responses::to_chat(request).map(Cow::Owned),
            Self::Messages => anthropic::to_chat(request).map(Cow::Owned),
        }
    }

    /// Returns the response writer. `request` is the client's original request, and `plan` is its
    /// validated translation.
    pub(crate) fn writer(
        self,
        request: &Map<String, Value>,
        plan: &GenerationRequest,
        tokenizer: &Tokenizer,
    ) -> Result<Box<dyn ResponseWriter>, ApiError> {
        let format: Box<dyn ResponseFormat> = match self {
            Self::Completions => return Ok(Box::new(CompletionWriter)),
            Self::Responses => Box::new(Responses::new(request)),
            Self::Messages => Box::new(Messages),
        };
        Ok(Box::new(BlockWriter::new(format, plan, tokenizer)?))
    }

    /// Rewrites a chat completions error to use the field names of the client's API.
    pub fn error(self, error: ApiError) -> ApiError {
        let names = match self {
            Self::Completions => return error,
            Self::Responses => responses::FIELDS,
            Self::Messages => anthropic::FIELDS,
        };
        let param = error.param.clone().unwrap_or_default();
        // A path such as `messages[2].content` has no equivalent in the client's request, so only
        // the top-level field is reported.
        let field = param.split(['[', '.']).next();
        let Some((_, own)) = names.iter().find(|(chat, _)| Some(*chat) == field) else {
            return error;
        };
        ApiError {
            message: error.message.replacen(&param, own, 1),
            param: Some((*own).to_owned()),
            ..error
        }
    }

    /// Returns the body of an error response in this API's format.
    pub fn error_json(self, error: &ApiError) -> Value {
        match self {
            Self::Completions | Self::Responses => error.json(),
            Self::Messages => anthropic::error_json(error.status, &error.message),
        }
    }
}

/// The response that has been generated so far.
#[derive(Debug, Default)]
pub(crate) struct ResponseState {
    id: String,
    /// The Unix time in seconds.
    created: u64,
    model: String,
    parts: ContentBlocks,
    /// The context length, which limits prompt and completion together.
    context_tokens: usize,
    prompt_tokens: usize,
    sampled_tokens: usize,
    thought_tokens: usize,
    ending: Ending,
}

impl ResponseState {
    fn fills_context(&self) -> bool {
        self.prompt_tokens + self.sampled_tokens == self.context_tokens
    }
}

/// Serializes responses for one API. Events are JSON objects with a `type`.
trait ResponseFormat: std::fmt::Debug + Send + Sync {
    fn numbers_events(&self) -> bool;
    fn whole(&self, answer: &ResponseState) -> Value;
    fn begin(&self, answer: &ResponseState) -> Vec<Value>;
    /// Returns the events for a change to the content block with index `part`.
    fn change(&self, answer: &ResponseState, part: usize, change: &Change) -> Vec<Value>;
    fn end(&self, answer: &ResponseState) -> Vec<Value>;
    fn fail(&self, answer: &ResponseState, error: &ApiError) -> Vec<Value>;
}

/// Writes a response for an API whose output is a list of content blocks.
#[derive(Debug)]
struct BlockWriter {
    format: Box<dyn ResponseFormat>,
    answer: ResponseState,
    tokenizer: Tokenizer,
    /// The number of events streamed so far.
    events: u64,
}

impl BlockWriter {
    fn new(
        format: Box<dyn ResponseFormat>,
        plan: &GenerationRequest,
        tokenizer: &Tokenizer,
    ) -> Result<Self, ApiError> {
        let prompt = plan.prompts.first().map_or(&[][..], Vec::as_slice);
        let reply_format = tokenizer.reply_format();
        let splitter = if plan.separates_reasoning(reply_format) {
            // The reasoning arrives in deltas of its own.
            ReasoningStream::answer_only()
        } else {
            let prompt_end = tina_grammar::prompt_end(prompt, tokenizer)?;
            let start = ReplyStart::after(&prompt_end, reply_format, plan.reasoning);
            ReasoningStream::new(start, reply_format)
        };
        Ok(Self {
            format,
            answer: ResponseState {
                parts: ContentBlocks::new(splitter),
                context_tokens: plan.context_tokens,
                prompt_tokens: prompt.len(),
                ..ResponseState::default()
            },
            tokenizer: tokenizer.clone(),
            events: 0,
        })
    }

    /// Sets the response's metadata and returns the events that start its stream.
    fn begin(&mut self, reply: &Reply) -> Vec<Value> {
        let answer = &mut self.answer;
        (answer.id, answer.created, answer.model) =
            (reply.name(), reply.created, reply.model.clone());
        self.format.begin(answer)
    }

    /// Adds a delta to the response and returns the resulting events.
    fn add(&mut self, reply: &Reply, delta: Delta) -> Result<Vec<Value>, ApiError> {
        let mut events = Vec::new();
        let is_last = matches!(delta, Delta::End { .. });
        match &delta {
            Delta::Begin => events = self.begin(reply),
            Delta::End { ending, tokens } => {
                (self.answer.ending, self.answer.sampled_tokens) = (ending.clone(), *tokens)
            }
            _ => {}
        }
        for (part, change) in self.answer.parts.add(delta) {
            events.extend(self.format.change(&self.answer, part, &change));
        }
        if is_last
            && let Some(ContentBlock::Thought { text, close }) = self.answer.parts.all.first()
        {
            let thought = self.tokenizer.encode(&format!("{text}{close}"))?;
            self.answer.thought_tokens = thought.len();
        }
        Ok(events)
    }

    fn write(&mut self, events: Vec<Value>) -> String {
        let one = |mut event: Value| {
            if self.format.numbers_events() {
                event["sequence_number"] = self.events.into();
            }
            self.events += 1;
            let kind = event["type"].as_str().unwrap_or_default();
            format!("event: {kind}\ndata: {event}\n\n")
        };
        events.into_iter().map(one).collect()
    }
}

impl ResponseWriter for BlockWriter {
    fn whole(&mut self, reply: &Reply, choices: &mut [Choice]) -> Result<Value, ApiError> {
        for delta in choices
            .iter_mut()
            .flat_map(|choice| choice.take_deltas(reply))
        {
            self.add(reply, delta)?;
        }
        Ok(self.format.whole(&self.answer))
    }

    fn events(&mut self, reply: &Reply, choice: &mut Choice) -> Result<String, ApiError> {
        let mut events = Vec::new();
        for delta in choice.take_deltas(reply) {
            events.extend(self.add(reply, delta)?);
        }
        Ok(self.write(events))
    }

    fn end(&mut self, _: &Reply, _: &[Choice]) -> String {
        self.write(self.format.end(&self.answer))
    }

    fn fail(&mut self, reply: &Reply, error: &ApiError) -> String {
        let mut events = if self.events == 0 {
            self.begin(reply)
        } else {
            Vec::new()
        };
        events.extend(self.format.fail(&self.answer, error));
        self.write(events)
    }
}

#[cfg(test)]
mod tests;
