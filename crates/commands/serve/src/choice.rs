//! Incrementally decodes one completion into text, reasoning and tool calls.

use serde_json::{Value, json};
use tina_chat::KeptMarkers;
use tina_grammar::{ReasoningBlock, prompt_end};
use tina_model::{ModelError, PositionLogProbs, TextStream, Tokenizer};
use tina_proto::v1::FinishReason;
use tina_reply::{
    ParsedReply, ReasoningMode, ReasoningStream, ReplyPiece, ReplyStart,
    calls::{self, ParsedToolCall, before},
};

use crate::{reply::Reply, request::GenerationRequest};

/// New output of a choice that hasn't been streamed yet. Each API serializes deltas in its own
/// format.
#[derive(Clone, Debug)]
pub(crate) enum Delta {
    Begin,
    /// More of the reasoning, if that is kept out of the text.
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
    /// The end of the prompt, which may have opened the reasoning.
    prompt_end: String,
    /// Separates the reasoning from the answer. Without it, the reasoning stays in `text`.
    splitter: Option<ReasoningStream>,
    reasoning: String,
    /// The number of bytes of [`Self::thoughts`] that have been streamed.
    sent_reasoning: usize,
    tokenizer: Tokenizer,
    /// Whether the request has tools. If so, the special tokens that delimit tool calls are kept in
    /// the text.
    has_tools: bool,
    /// If the request keeps special tokens, these are the only ones that the text omits.
    omitted_specials: Option<Vec<u32>>,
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
    /// The log-probs after each token of the prompt, if the request has `prompt_logprobs`.
    pub(crate) prompt_logprobs: Vec<PositionLogProbs>,
    pub(crate) end: Option<Ending>,
}

fn splitter(
    plan: &GenerationRequest,
    prompt: &[u32],
    prompt_end: &str,
    tokenizer: &Tokenizer,
) -> Result<Option<ReasoningStream>, ModelError> {
    let format = tokenizer.reply_format();
    if !plan.separates_reasoning(format) {
        return Ok(None);
    }
    if !format.has_own_delimiters() && ReasoningBlock::after(prompt, tokenizer)?.is_none() {
        return Ok(None);
    }

    // A grammar allows reasoning only after its opening tag, so untagged text is the answer.
    let mode = if plan.has_grammar() {
        ReasoningMode::Optional
    } else {
        plan.reasoning
    };
    let start = ReplyStart::after(prompt_end, format, mode);
    Ok(Some(ReasoningStream::new(start, format)))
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
        let prompt_end = prompt_end(prompt, tokenizer)?;
        let splitter = splitter(plan, prompt, &prompt_end, tokenizer)?;
        let has_tools = !plan.tools.is_empty();
        Ok(Self {
            index,
            tokens: Vec::new(),
            stream: TextStream::new(false),
            prompt_end,
            splitter,
            reasoning: String::new(),
            sent_reasoning: 0,
            tokenizer: tokenizer.clone(),
            has_tools,
            omitted_specials: plan.omitted_specials(tokenizer),
            begin: echo.len(),
            text: echo,
            sent_bytes: 0,
            sent_role: false,
            calls: Vec::new(),
            logprobs: Value::Null,
            prompt_logprobs: Vec::new(),
            end: None,
        })
    }

    /// Returns the reasoning so far, if it is kept out of the text.
    pub(crate) fn thoughts(&self) -> Option<&str> {
        let reasoning = self.reasoning.trim();
        (!reasoning.is_empty()).then_some(reasoning)
    }

    pub(crate) fn push(&mut self, tokens: &[u32], tokenizer: &Tokenizer) -> Result<(), ModelError> {
        self.tokens.extend(tokens);
        let kept = KeptMarkers {
            reasoning: true,
            tool_calls: self.has_tools,
        };
        let shown = match &self.omitted_specials {
            Some(omitted) => {
                let tokens = tokens.iter().filter(|id| !omitted.contains(id));
                tokens.copied().collect()
            }
            None => kept.filter(tokens, tokenizer),
        };
        let text = self.stream.push(tokenizer, &shown, false)?;
        self.push_text(&text);
        Ok(())
    }

    fn push_text(&mut self, text: &str) {
        let Some(splitter) = &mut self.splitter else {
            self.text += text;
            return;
        };
        for piece in splitter.push(text) {
            self.push_piece(piece);
        }
    }

    fn push_piece(&mut self, piece: ReplyPiece) {
        match piece {
            ReplyPiece::Reasoning(text) => self.reasoning += &text,
            ReplyPiece::Closing(_) => {}
            ReplyPiece::Answer(text) => self.text += &text,
        }
    }

    /// Finishes the choice after its last token: truncates the text at the first stop string and
    /// parses tool calls.
    pub(crate) fn finish(
        &mut self,
        reason: FinishReason,
        reply: &Reply,
        tokenizer: &Tokenizer,
    ) -> Result<(), ModelError> {
        let last = self.stream.push(tokenizer, &[], true)?;
        self.push_text(&last);
        if let Some(held) = self.splitter.as_mut().and_then(ReasoningStream::finish) {
            self.push_piece(held);
        }

        let answer = &self.text[self.begin..];
        let stops = reply.plan.stop.iter();
        let found = stops.filter_map(|stop| Some((answer.find(stop)?, stop)));
        let stop = found.min();
        let mut finish = match reason {
            FinishReason::Length => "length",
            _ => "stop",
        };
        let kept_len = |stop: &str| if reply.plan.keeps_stop { stop.len() } else { 0 };
        let cut = stop.map(|(at, stop)| self.begin + at + kept_len(stop));
        let stop = stop.map(|(_, stop)| stop.clone());
        self.text.truncate(cut.unwrap_or(self.text.len()));
        if self.has_tools
            && let Some(found) = self.parse_calls(&reply.plan)
        {
            self.text.truncate(found.text_len);
            self.calls = found.calls;
            if reply.plan.single_call {
                self.calls.truncate(1);
            }
            finish = "tool_calls";
        }
        self.end = Some(Ending {
            reason: finish,
            stop,
        });
        Ok(())
    }

    fn parse_calls(&self, plan: &GenerationRequest) -> Option<calls::ToolCalls> {
        let format = self.tokenizer.reply_format();
        let reply = if plan.separates_reasoning(format) {
            ParsedReply::new(&self.text, "", format, ReasoningMode::Optional)
        } else {
            ParsedReply::new(&self.text, &self.prompt_end, format, plan.reasoning)
        };
        reply.tool_calls(&plan.tools)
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
        let thoughts = self.thoughts().unwrap_or_default();
        if thoughts.len() > self.sent_reasoning {
            deltas.push(Delta::Reasoning(thoughts[self.sent_reasoning..].to_owned()));
            self.sent_reasoning = thoughts.len();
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
                let format = self.tokenizer.reply_format();
                calls::streamable_text_len(
                    &rest[..ready],
                    self.sent_bytes == 0,
                    &plan.tools,
                    format,
                )
            } else {
                ready
            }
        };
        let take_streamable_text = rest[..ready].to_owned();
        self.sent_bytes += ready;
        take_streamable_text
    }
}
