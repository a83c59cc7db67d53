//! Incrementally decodes one completion into text, reasoning and tool calls.

use serde_json::{Value, json};
use tina_grammar::ReasoningParser;
use tina_model::{ModelError, TextStream, Tokenizer};
use tina_proto::v1::FinishReason;
use tina_reward::calls::{self, ParsedToolCall, before};

use crate::{reply::Reply, request::GenerationRequest};

/// New output of a choice that hasn't been streamed yet. Each API serializes deltas in its own
/// format.
#[derive(Clone, Debug)]
pub(crate) enum Delta {
    Begin,
    /// The reasoning that precedes a structured output.
    Reasoning(String),
    Text {
        text: String,
        logprobs: Value,
    },
    /// Tool calls, each with its id.
    ToolCalls(Vec<(String, ParsedToolCall)>),
    End {
        ending: Ending,
        tokens: usize,
    },
}

/// The reason why a completion ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ending {
    /// OpenAI's `finish_reason`.
    pub(crate) reason: &'static str,
    /// The stop string that was found.
    pub(crate) stop: Option<String>,
}

/// One completion of a request (an entry of OpenAI's `choices`) while it is being generated.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) index: usize,
    pub(crate) tokens: Vec<u32>,
    stream: TextStream,
    /// Separates the model's reasoning from a structured output.
    thoughts: Option<ReasoningParser>,
    /// Whether the reasoning has been streamed.
    sent_reasoning: bool,
    /// Whether the request has tools. If so, the special tokens that delimit tool calls are kept in
    /// the text.
    has_tools: bool,
    pub(crate) text: String,
    /// The offset in `text` at which the completion starts, after any echoed prompt.
    begin: usize,
    /// The number of bytes of `text` that have been streamed.
    sent_bytes: usize,
    /// Whether the first chunk, which contains the role, has been streamed.
    sent_role: bool,
    /// The tool calls that follow `text`.
    calls: Vec<ParsedToolCall>,
    pub(crate) logprobs: Value,
    pub(crate) end: Option<Ending>,
}

impl Choice {
    /// Creates an empty choice. Choices for the same prompt have consecutive indices.
    pub(crate) fn new(
        index: usize,
        plan: &GenerationRequest,
        tokenizer: &Tokenizer,
    ) -> Result<Self, ModelError> {
        let prompt = plan.prompt_of(index);
        let echo = plan.echo.then(|| tokenizer.decode(prompt, false));
        let echo = echo.transpose()?.unwrap_or_default();
        let thoughts = plan
            .has_grammar()
            .then(|| ReasoningParser::new(prompt, tokenizer));
        let has_tools = !plan.tools.is_empty();
        Ok(Self {
            index,
            tokens: Vec::new(),
            stream: TextStream::new(!has_tools),
            thoughts: thoughts.transpose()?,
            sent_reasoning: false,
            has_tools,
            begin: echo.len(),
            text: echo,
            sent_bytes: 0,
            sent_role: false,
            calls: Vec::new(),
            logprobs: Value::Null,
            end: None,
        })
    }

    /// Returns the reasoning that precedes a structured output, once the reasoning is complete.
    pub(crate) fn thoughts(&self) -> Option<&str> {
        let is_last = self.end.is_some();
        self.thoughts.as_ref()?.reasoning(is_last)
    }

    pub(crate) fn push(
        &mut self,
        mut tokens: &[u32],
        tokenizer: &Tokenizer,
    ) -> Result<(), ModelError> {
        self.tokens.extend(tokens);
        if let Some(thoughts) = &mut self.thoughts {
            let (text, rest) = thoughts.take(tokens, tokenizer)?;
            self.text += &text;
            tokens = rest;
        }
        let visible = if self.has_tools {
            tina_chat::strip_non_tool_specials(tokens, tokenizer)?
        } else {
            tokens.to_vec()
        };
        self.text += &self.stream.push(tokenizer, &visible, false)?;
        Ok(())
    }

    /// Finishes the choice after its last token: truncates the text at the first stop string and
    /// parses tool calls.
    pub(crate) fn finish(
        &mut self,
        reason: FinishReason,
        reply: &Reply,
        tokenizer: &Tokenizer,
    ) -> Result<(), ModelError> {
        self.text += &self.stream.push(tokenizer, &[], true)?;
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

    /// Returns the model's output in the form used in the user feedback file: the tool calls if
    /// there are any, otherwise the text.
    pub(crate) fn answer(&self) -> Value {
        if self.calls.is_empty() {
            return self.text[self.begin..].into();
        }
        let call = |ParsedToolCall { name, arguments }: &ParsedToolCall| json!({"name": name, "arguments": serde_json::from_str::<Value>(arguments).unwrap_or_default()});
        self.calls.iter().map(call).collect()
    }

    /// Returns the tool calls with their ids. An id has nine digits, because Mistral's chat
    /// templates reject other lengths.
    pub(crate) fn calls(&self, reply: &Reply) -> Vec<(String, ParsedToolCall)> {
        let (reply, choice) = (reply.id % 1_000_000, self.index % 10);
        let id = |at| format!("{reply:06}{choice}{:02}", at % 100);
        (0..).map(id).zip(self.calls.iter().cloned()).collect()
    }

    /// Returns the output that is new since the previous call.
    pub(crate) fn take_deltas(&mut self, reply: &Reply) -> Vec<Delta> {
        let mut deltas = Vec::new();
        if reply.plan.chat && !std::mem::replace(&mut self.sent_role, true) {
            deltas.push(Delta::Begin);
        }
        if !self.sent_reasoning
            && let Some(thoughts) = self.thoughts()
        {
            deltas.push(Delta::Reasoning(thoughts.to_owned()));
            self.sent_reasoning = true;
        }
        let (text, logprobs) = (self.take_streamable_text(reply), self.logprobs.take());
        if !text.is_empty() || !logprobs.is_null() {
            deltas.push(Delta::Text { text, logprobs });
        }
        if !self.calls.is_empty() {
            deltas.push(Delta::ToolCalls(self.calls(reply)));
        }
        let tokens = self.tokens.len();
        deltas.extend(self.end.clone().map(|ending| Delta::End { ending, tokens }));
        deltas
    }

    /// Returns the text that is safe to stream now. Text that may be the start of a stop string or
    /// a tool call is held back.
    fn take_streamable_text(&mut self, reply: &Reply) -> String {
        let plan = &reply.plan;
        let rest = self.text.get(self.sent_bytes..).unwrap_or_default();
        let ready = if self.end.is_some() {
            rest.len()
        } else if plan.top_logprobs.is_some() {
            // If log-probs were requested, stream no text yet: the text is sent at the end,
            // together with its log-probs.
            0
        } else {
            let stops = plan.stop.iter().map(|stop| before(rest, stop));
            let ready = stops.fold(rest.len(), usize::min);
            if self.has_tools {
                calls::streamable_text_len(&rest[..ready], self.sent_bytes == 0, &plan.tools)
            } else {
                ready
            }
        };
        let take_streamable_text = rest[..ready].to_owned();
        self.sent_bytes += ready;
        take_streamable_text
    }
}
