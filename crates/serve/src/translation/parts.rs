//! Splits a completion into content blocks: reasoning, text and tool calls.

use serde_json::Value;

use tina_reward::calls::before;

use crate::choice::Delta;

pub(super) const OPEN: &str = "<think>";
pub(super) const CLOSE: &str = "</think>";
/// The text that most models generate after their reasoning.
pub(super) const USUAL_CLOSE: &str = "</think>\n\n";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum ContentBlock {
    Thought {
        text: String,
        /// `</think>` and the whitespace after it. Clients send this back as the signature of the
        /// reasoning, so the next prompt contains the completion exactly as it was sampled.
        close: String,
    },
    Text {
        text: String,
        logprobs: Vec<Value>,
    },
    Call {
        id: String,
        name: String,
        arguments: String,
    },
}

/// A change to a content block of the response. Text can be appended only to the last block.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Begins,
    Grows(String),
    Ends,
}

/// The parser's state, which determines the block that receives the next text.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum ParserState {
    /// The parser is at the start of the completion, where a `<think>` tag may still follow.
    #[default]
    Begin,
    Thought,
    /// The parser is in the whitespace after the reasoning.
    Between,
    Text,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ContentBlocks {
    pub(super) all: Vec<ContentBlock>,
    /// Whether more text may still be appended to the last content block.
    is_open: bool,
    place: ParserState,
    /// Buffered text that may be the start of `<think>` or `</think>`.
    held: String,
    /// The changes caused by the current delta, each with the index of its block.
    changes: Vec<(usize, Change)>,
}

impl ContentBlocks {
    /// Creates an empty list of blocks with the parser in state `place`.
    pub(super) fn new(place: ParserState) -> Self {
        Self {
            place,
            ..Self::default()
        }
    }

    /// Adds a delta and returns the resulting changes, each with the index of its block.
    pub(super) fn add(&mut self, delta: Delta) -> Vec<(usize, Change)> {
        match delta {
            Delta::Begin => self.read(),
            Delta::Reasoning(thought) => {
                self.think(&thought);
                self.close_thought(USUAL_CLOSE);
            }
            Delta::Text { text, logprobs } => {
                self.held += &text;
                self.read();
                self.add_logprobs(&text, &logprobs);
            }
            Delta::ToolCalls(calls) => {
                self.flush();
                for (id, call) in calls {
                    let (name, arguments) = (call.name, String::new());
                    self.begin(ContentBlock::Call {
                        id,
                        name,
                        arguments,
                    });
                    self.grow(&call.arguments);
                    self.end();
                }
            }
            Delta::End { .. } => {
                self.flush();
                // Clients read the first content block without checking that it exists, so a
                // response must have at least one.
                if self.all.is_empty() {
                    self.begin(text_part());
                }
                self.end();
            }
        }
        std::mem::take(&mut self.changes)
    }

    /// Attaches log-probs, which arrive once for the whole `content`. Log-probs of reasoning tokens
    /// are dropped.
    fn add_logprobs(&mut self, content: &str, of_content: &Value) {
        if let Some(ContentBlock::Text { text, logprobs }) = self.all.last_mut()
            && let Some(tokens) = of_content["content"].as_array()
        {
            let mut thought = content.len().saturating_sub(text.len());
            let is_text = |token: &&Value| {
                let is_text = thought == 0;
                thought = thought.saturating_sub(token["bytes"].as_array().map_or(0, Vec::len));
                is_text
            };
            logprobs.extend(tokens.iter().filter(is_text).cloned());
        }
    }

    /// Moves buffered text to its block, except for text that may be the start of a tag.
    fn read(&mut self) {
        if self.place == ParserState::Begin {
            let said = self.held.trim_start();
            if let Some(rest) = said.strip_prefix(OPEN) {
                self.held = rest.to_owned();
                self.place = ParserState::Thought;
            } else if !OPEN.starts_with(said) {
                self.place = ParserState::Text;
            }
        }
        if self.place == ParserState::Thought {
            let thought: String = self.held.drain(..before(&self.held, CLOSE)).collect();
            self.think(&thought);
            if let Some(rest) = self.held.strip_prefix(CLOSE) {
                self.held = rest.to_owned();
                self.close_thought(CLOSE);
                self.place = ParserState::Between;
            }
        }
        if self.place == ParserState::Between {
            let space = self.held.len() - self.held.trim_start().len();
            let space: String = self.held.drain(..space).collect();
            self.close_thought(&space);
            if !self.held.is_empty() {
                self.place = ParserState::Text;
            }
        }
        if self.place == ParserState::Text && !self.held.is_empty() {
            if !matches!(self.all.last(), Some(ContentBlock::Text { .. })) {
                self.begin(text_part());
            }
            let text = std::mem::take(&mut self.held);
            self.grow(&text);
        }
    }

    fn think(&mut self, thought: &str) {
        if self.all.is_empty() {
            let (text, close) = Default::default();
            self.begin(ContentBlock::Thought { text, close });
        }
        self.grow(thought);
    }

    fn close_thought(&mut self, more: &str) {
        if self.all.is_empty() {
            self.think("");
        }
        if let Some(ContentBlock::Thought { close, .. }) = self.all.last_mut() {
            *close += more;
        }
    }

    /// Emits the buffered text as it is, because no more text can arrive to complete a tag.
    fn flush(&mut self) {
        let held = std::mem::take(&mut self.held);
        match self.place {
            ParserState::Thought if !held.is_empty() => self.think(&held),
            ParserState::Begin if !held.is_empty() => {
                self.place = ParserState::Text;
                self.held = held;
                self.read();
            }
            _ => {}
        }
    }

    fn begin(&mut self, part: ContentBlock) {
        self.end();
        self.is_open = true;
        self.all.push(part);
        self.changes.push((self.all.len() - 1, Change::Begins));
    }

    fn grow(&mut self, more: &str) {
        if more.is_empty() {
            return;
        }
        let Some(part) = self.all.last_mut() else {
            return;
        };
        let (ContentBlock::Thought { text, .. }
        | ContentBlock::Text { text, .. }
        | ContentBlock::Call {
            arguments: text, ..
        }) = part;
        *text += more;
        self.changes
            .push((self.all.len() - 1, Change::Grows(more.to_owned())));
    }

    fn end(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.changes.push((self.all.len() - 1, Change::Ends));
        }
    }
}

fn text_part() -> ContentBlock {
    let (text, logprobs) = Default::default();
    ContentBlock::Text { text, logprobs }
}
