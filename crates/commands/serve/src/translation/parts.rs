//! Splits a completion into content blocks: reasoning, text and tool calls.

use serde_json::Value;
use tina_reply::{ReasoningStream, ReplyPiece};

use crate::choice::Delta;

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

#[derive(Clone, Debug, Default)]
pub(super) struct ContentBlocks {
    pub(super) all: Vec<ContentBlock>,
    /// Whether more text may still be appended to the last content block.
    is_open: bool,
    splitter: ReasoningStream,
    /// The changes caused by the current delta, each with the index of its block.
    changes: Vec<(usize, Change)>,
}

impl ContentBlocks {
    pub(super) fn new(splitter: ReasoningStream) -> Self {
        Self {
            splitter,
            ..Self::default()
        }
    }

    /// Adds a delta and returns the resulting changes, each with the index of its block.
    pub(super) fn add(&mut self, delta: Delta) -> Vec<(usize, Change)> {
        match delta {
            Delta::Begin => {}
            Delta::Reasoning(thought) => {
                self.think(&thought);
                if let Some(ContentBlock::Thought { close, .. }) = self.all.last_mut() {
                    USUAL_CLOSE.clone_into(close);
                }
            }
            Delta::Text { text, logprobs } => {
                for piece in self.splitter.push(&text) {
                    self.add_piece(piece);
                }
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

    fn add_piece(&mut self, piece: ReplyPiece) {
        match piece {
            ReplyPiece::Reasoning(text) => self.think(&text),
            ReplyPiece::Closing(text) => self.close_thought(&text),
            ReplyPiece::Answer(text) => {
                if !matches!(self.all.last(), Some(ContentBlock::Text { .. })) {
                    self.begin(text_part());
                }
                self.grow(&text);
            }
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
        if let Some(piece) = self.splitter.finish() {
            self.add_piece(piece);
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
