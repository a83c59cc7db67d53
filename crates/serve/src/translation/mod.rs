//! OpenAI's Responses API and Anthropic's Messages API, as translations: a request to one of chat completions, and the
//! answer back, whole or as a stream. Pure.
//!
//! `responses` and `anthropic` know one API each; `conversation` and `parts` are what they share.

mod anthropic;
mod conversation;
mod parts;
mod responses;

use std::borrow::Cow;

use serde_json::{Map, Value};
use tina_model::Tokenizer;

use self::{
    anthropic::Messages,
    parts::{Change, Part, Parts, Place},
    responses::Responses,
};
use crate::{
    ApiError, ChatResponse,
    request::{Fields, Plan},
};

/// The API by which a client asks for a chat.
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
    /// The request to chat completions that asks for the same.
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

    /// An error of chat completions, in terms of the client's own request.
    pub fn error(self, error: ApiError) -> ApiError {
        let names = match self {
            Self::Completions => return error,
            Self::Responses => responses::FIELDS,
            Self::Messages => anthropic::FIELDS,
        };
        let param = error.param.clone().unwrap_or_default();
        // `messages[2].content` has no place of its own in the client's request.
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

    /// The body of a response that refuses a request.
    pub fn error_json(self, error: &ApiError) -> Value {
        match self {
            Self::Completions | Self::Responses => error.json(),
            Self::Messages => anthropic::error_json(error.status, &error.message),
        }
    }
}

/// An answer of chat completions that becomes one of another API.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    id: String,
    /// Seconds since 1970.
    created: u64,
    model: String,
    parts: Parts,
    /// The most tokens that prompt and answer may have together.
    context_tokens: usize,
    prompt_tokens: usize,
    sampled_tokens: usize,
    thought_tokens: usize,
    /// `finish_reason` and `stop_reason` of chat completions.
    finish: Value,
    stop: Value,
}

impl Answer {
    fn fills_context(&self) -> bool {
        self.prompt_tokens + self.sampled_tokens == self.context_tokens
    }
}

/// Writes answers as an API has them. Events are objects with a `type`.
trait Format: std::fmt::Debug + Send {
    fn numbers_events(&self) -> bool;
    fn whole(&self, answer: &Answer) -> Value;
    fn begin(&self, answer: &Answer) -> Vec<Value>;
    /// The part with this number begins, grows or ends.
    fn change(&self, answer: &Answer, part: usize, change: &Change) -> Vec<Value>;
    fn end(&self, answer: &Answer) -> Vec<Value>;
    /// `error` is the one that a stream of chat completions has.
    fn fail(&self, answer: &Answer, error: &Value) -> Vec<Value>;
}

/// Translates the answer to one request. The default leaves it as it is.
#[derive(Debug, Default)]
pub struct Translation(Option<Translator>);

#[derive(Debug)]
struct Translator {
    format: Box<dyn Format>,
    answer: Answer,
    tokenizer: Tokenizer,
    /// How many events a stream has had.
    events: u64,
}

impl Translation {
    /// `request` is the client's own, and `plan` what there is to do for it.
    pub(crate) fn new(
        api: ChatApi,
        request: &Map<String, Value>,
        plan: &Plan,
        tokenizer: &Tokenizer,
    ) -> Result<Self, ApiError> {
        let format: Box<dyn Format> = match api {
            ChatApi::Completions => return Ok(Self(None)),
            ChatApi::Responses => Box::new(Responses::new(request)),
            ChatApi::Messages => Box::new(Messages),
        };
        let prompt = plan.prompts.first().map_or(&[][..], Vec::as_slice);
        let last = &prompt[prompt.len().saturating_sub(parts::OPEN.len() + 2)..];
        let last = tokenizer.decode(last, false)?;
        let place = if plan.has_form() {
            Place::Text
        } else if last.trim_end().ends_with(parts::OPEN) {
            Place::Thought
        } else {
            Place::Begin
        };
        Ok(Self(Some(Translator {
            format,
            answer: Answer {
                parts: Parts::new(place),
                context_tokens: plan.context_tokens,
                prompt_tokens: prompt.len(),
                ..Answer::default()
            },
            tokenizer: tokenizer.clone(),
            events: 0,
        })))
    }

    /// The translation of a response that is there already.
    pub fn response(mut self, chat: ChatResponse) -> Result<ChatResponse, ApiError> {
        Ok(match chat.events {
            Some(events) => ChatResponse {
                events: Some(self.events(events)?),
                ..chat
            },
            None => ChatResponse {
                json: self.whole(chat.json)?,
                events: None,
            },
        })
    }

    /// The translation of a whole answer.
    pub fn whole(&mut self, chat: Value) -> Result<Value, ApiError> {
        let Some(own) = &mut self.0 else {
            return Ok(chat);
        };
        own.read(&chat);
        own.finish()?;
        Ok(own.format.whole(&own.answer))
    }

    /// The translation of the next server-sent events, which must not be cut.
    pub fn events(&mut self, chat: String) -> Result<String, ApiError> {
        let Some(own) = &mut self.0 else {
            return Ok(chat);
        };
        let mut out = String::new();
        for event in chat.split_terminator("\n\n") {
            let Some(data) = event.strip_prefix("data: ") else {
                // A sign of life.
                out += &format!("{event}\n\n");
                continue;
            };
            for event in own.event(data)? {
                own.write(event, &mut out);
            }
        }
        Ok(out)
    }
}

impl Translator {
    fn event(&mut self, data: &str) -> Result<Vec<Value>, ApiError> {
        let is_first = self.answer.id.is_empty();
        if data == "[DONE]" {
            let changes = self.finish()?;
            let mut events = self.describe(&changes);
            events.extend(self.format.end(&self.answer));
            return Ok(events);
        }
        let chunk: Value = serde_json::from_str(data).map_err(ApiError::internal)?;
        let changes = self.read(&chunk);
        let mut events = Vec::new();
        if is_first {
            events = self.format.begin(&self.answer);
        }
        events.extend(self.describe(&changes));
        if !chunk["error"].is_null() {
            events.extend(self.format.fail(&self.answer, &chunk["error"]));
        }
        Ok(events)
    }

    fn describe(&self, changes: &[(usize, Change)]) -> Vec<Value> {
        let events = changes
            .iter()
            .flat_map(|(part, change)| self.format.change(&self.answer, *part, change));
        events.collect()
    }

    fn write(&mut self, mut event: Value, out: &mut String) {
        if self.format.numbers_events() {
            event["sequence_number"] = self.events.into();
            self.events += 1;
        }
        let kind = event["type"].as_str().unwrap_or_default();
        *out += &format!("event: {kind}\ndata: {event}\n\n");
    }

    /// Reads a chat completion, or a chunk of one.
    fn read(&mut self, chat: &Value) -> Vec<(usize, Change)> {
        let answer = &mut self.answer;
        if let Some(id) = chat["id"].as_str() {
            let id = id.strip_prefix("chatcmpl-").unwrap_or(id);
            id.clone_into(&mut answer.id);
            answer.created = chat["created"].as_u64().unwrap_or_default();
            let model = chat["model"].as_str().unwrap_or_default();
            model.clone_into(&mut answer.model);
        }
        if let Some(tokens) = chat["usage"]["completion_tokens"].as_u64() {
            answer.sampled_tokens = tokens as usize;
        }
        let choice = &chat["choices"][0];
        if !choice["finish_reason"].is_null() {
            answer.finish = choice["finish_reason"].clone();
            answer.stop = choice["stop_reason"].clone();
        }
        let message = choice.get("message").unwrap_or(&choice["delta"]);
        answer.parts.add(message, &choice["logprobs"])
    }

    fn finish(&mut self) -> Result<Vec<(usize, Change)>, ApiError> {
        let changes = self.answer.parts.finish();
        if let Some(Part::Thought { text, close }) = self.answer.parts.all.first() {
            let thought = self.tokenizer.encode(&format!("{text}{close}"));
            self.answer.thought_tokens = thought.map_err(ApiError::internal)?.len();
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests;
