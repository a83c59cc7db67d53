//! A client for OpenAI-compatible APIs that caches replies in a file.

use std::{
    collections::HashMap,
    path::Path,
    str::FromStr,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Instant,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tina_base::digest::{hex, sha256};
use tina_http_client::openai::OpenAiServer;
use tina_model_files::{ChatMessage, ChatRole};

use super::{FileError, RemoteError, lines::LineFile};
use crate::Example;

/// The price in US dollars per million input tokens and per million output tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Price {
    input: f64,
    output: f64,
}

impl FromStr for Price {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| {
            let usd: f64 = text.trim().parse().ok()?;
            (0.0..1e6).contains(&usd).then_some(usd)
        };
        let both = text.split_once(',');
        let both = both.and_then(|(input, output)| number(input).zip(number(output)));
        let (input, output) = both.ok_or("two numbers are needed: the USD prices per million input and output tokens, such as 0.15,0.6")?;
        Ok(Self { input, output })
    }
}

impl Price {
    pub fn usd(self, input_tokens: u64, output_tokens: u64) -> f64 {
        (self.input * input_tokens as f64 + self.output * output_tokens as f64) / 1e6
    }
}

/// The messages and tools of a chat completion request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RemotePrompt {
    pub messages: Vec<Value>,
    pub tools: Vec<Value>,
}

impl RemotePrompt {
    /// Builds the same conversation that training uses for this example. `system` is added if the
    /// example has no system message.
    pub fn from_example(example: &Example, system: Option<&str>) -> Self {
        let mut messages = example.history().to_vec();
        let mut tools = Vec::new();
        match &example.tool_chat {
            Some(chat) => tools.extend_from_slice(chat.tools.functions()),
            None => messages.push(ChatMessage::user(&example.prompt)),
        }
        if messages
            .first()
            .is_some_and(|message| message.role != ChatRole::System)
        {
            messages.splice(..0, system.map(ChatMessage::system));
        }

        // Some providers reject a request that has the reasoning of earlier turns.
        for message in &mut messages {
            message.reasoning = None;
        }
        Self {
            messages: messages.iter().map(ChatMessage::to_json).collect(),
            tools,
        }
    }

    /// Builds the request body, with greedy decoding.
    pub fn request(&self, max_tokens: u32) -> Value {
        let mut messages = self.messages.clone();
        // The API expects the arguments of earlier tool calls as a JSON string.
        let calls = messages
            .iter_mut()
            .filter_map(|message| message.get_mut("tool_calls")?.as_array_mut());
        for call in calls.flatten() {
            let arguments = &mut call["function"]["arguments"];
            if !arguments.is_string() {
                *arguments = arguments.to_string().into();
            }
        }
        let mut request = json!({"messages": messages, "temperature": 0, "max_tokens": max_tokens});
        if !self.tools.is_empty() {
            request["tools"] = self.tools.clone().into();
        }
        request
    }
}

/// Why a reply ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RemoteFinish {
    /// The model finished its reply.
    Stop,
    /// The reply reached the token limit, which also counts a model's reasoning.
    Length,
    /// The provider's moderation refused the prompt or the reply.
    Flagged,
    /// The cache has the reply without its reason.
    #[default]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RemoteReply {
    /// The response text. Tool calls are appended in `<tool_call>` tags, so that rewards can parse
    /// them.
    pub text: String,
    pub input_tokens: u64,
    pub output_tokens: u64,
    /// The latency of the request.
    pub seconds: f64,
    #[serde(default)]
    pub finish: RemoteFinish,
    /// Whether the reply comes from the cache, so that no request was sent for it.
    #[serde(skip)]
    pub is_cached: bool,
}

#[derive(Debug)]
pub struct RemoteModel {
    server: OpenAiServer,
    /// Maximum number of concurrent requests.
    slots: usize,
    file: LineFile,
    /// The cached replies, keyed by a hash of the server and the request.
    replies: Mutex<HashMap<String, RemoteReply>>,
}

impl RemoteModel {
    /// Loads the cached replies from `file`. New replies are appended to it.
    pub fn open(server: OpenAiServer, slots: usize, file: &Path) -> Result<Self, FileError> {
        let (file, mut replies) = LineFile::open::<(String, RemoteReply)>(file)?;
        // An empty reply without a reason may stand for a failure.
        replies
            .retain(|(_, reply)| reply.finish != RemoteFinish::Unknown || !reply.text.is_empty());
        Ok(Self {
            server,
            slots,
            file,
            replies: Mutex::new(replies.into_iter().collect()),
        })
    }

    /// Sends the requests concurrently and returns the replies in order. After an error, no new
    /// requests are sent, and only the replies before the first missing one are returned.
    pub fn complete_all(
        &self,
        requests: impl Iterator<Item = Value>,
    ) -> (Vec<RemoteReply>, Option<RemoteError>) {
        let requests: Vec<Value> = requests.collect();
        let queue = RequestQueue {
            replies: requests.iter().map(|_| OnceLock::new()).collect(),
            requests,
            next: AtomicUsize::new(0),
            first_error: OnceLock::new(),
        };

        thread::scope(|scope| {
            for _ in 0..self.slots {
                scope.spawn(|| self.complete_queued(&queue));
            }
        });

        let replies = queue.replies.into_iter().map_while(OnceLock::into_inner);
        (replies.collect(), queue.first_error.into_inner())
    }

    /// Sends one request after another, until none is left or any thread has failed.
    fn complete_queued(&self, queue: &RequestQueue) {
        loop {
            let index = queue.next.fetch_add(1, Ordering::Relaxed);
            if index >= queue.requests.len() || queue.first_error.get().is_some() {
                return;
            }
            match self.complete(&queue.requests[index]) {
                Ok(reply) => {
                    let _ = queue.replies[index].set(reply);
                }
                Err(error) => {
                    let _ = queue.first_error.set(error);
                }
            }
        }
    }

    fn complete(&self, request: &Value) -> Result<RemoteReply, RemoteError> {
        let key = hex(&sha256(format!("{} {request}", self.server).as_bytes())[..16]);
        let replies = || self.replies.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reply) = replies().get(&key) {
            return Ok(RemoteReply {
                is_cached: true,
                ..reply.clone()
            });
        }
        let began = Instant::now();
        let answer = match self.server.chat(request.clone()) {
            Ok(answer) => answer,
            Err(error) if error.is_flagged() => {
                return Ok(RemoteReply {
                    finish: RemoteFinish::Flagged,
                    ..RemoteReply::default()
                });
            }
            Err(error) => return Err(RemoteError::Server(Box::new(error))),
        };
        let message = &answer["choices"][0]["message"];
        if !message.is_object() {
            return Err(RemoteError::NotACompletion {
                server: self.server.to_string(),
            });
        }
        let tokens = |name: &str| answer["usage"][name].as_u64().unwrap_or(0);
        let reply = RemoteReply {
            text: text_with_calls(message),
            input_tokens: tokens("prompt_tokens"),
            output_tokens: tokens("completion_tokens"),
            seconds: began.elapsed().as_secs_f64(),
            finish: match answer["choices"][0]["finish_reason"].as_str() {
                Some("length") => RemoteFinish::Length,
                Some("content_filter") => RemoteFinish::Flagged,
                _ => RemoteFinish::Stop,
            },
            is_cached: false,
        };
        self.file.append(&json!([key, reply]))?;
        replies().insert(key, reply.clone());
        Ok(reply)
    }
}

/// The requests that several threads share, each with a place for its reply.
struct RequestQueue {
    requests: Vec<Value>,
    replies: Vec<OnceLock<RemoteReply>>,
    next: AtomicUsize,
    first_error: OnceLock<RemoteError>,
}

fn text_with_calls(message: &Value) -> String {
    let mut text = message["content"].as_str().unwrap_or_default().to_owned();
    for call in message["tool_calls"].as_array().into_iter().flatten() {
        let (name, arguments) = (&call["function"]["name"], &call["function"]["arguments"]);
        let arguments = match arguments.as_str().map(str::trim) {
            Some("") => "{}".to_owned(),
            text => text.map_or_else(|| arguments.to_string(), str::to_owned),
        };
        text += &format!(
            "\n<tool_call>\n{{\"name\": {name}, \"arguments\": {arguments}}}\n</tool_call>"
        );
    }
    text
}
