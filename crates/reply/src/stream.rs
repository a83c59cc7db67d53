//! Splits a completion into its think block and the rest while it is being generated.
//!
//! Text that was streamed can't be taken back, so only a block at the start is recognized.

use crate::{ReplyStart, ThinkTags, calls::before};

/// New text of a completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyPiece {
    /// Text of the think block. It is empty if the block has only just begun.
    Reasoning(String),
    /// The closing tag, or whitespace between that tag and the answer.
    Closing(String),
    Answer(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The opening tag may still follow.
    Start,
    Reasoning,
    Closing,
    Answer,
}

/// An incremental parser, whose result doesn't depend on how the text is divided into chunks.
#[derive(Clone, Debug)]
pub struct ReasoningStream {
    stage: Stage,
    /// The stage that follows [`Stage::Start`] if there is no opening tag.
    without_tag: Stage,
    /// Text that is held back because it may be the start of a tag.
    held: String,
}

impl Default for ReasoningStream {
    fn default() -> Self {
        Self::new(ReplyStart::Undecided)
    }
}

impl ReasoningStream {
    pub fn new(start: ReplyStart) -> Self {
        let without_tag = match start {
            ReplyStart::Opened(_) | ReplyStart::Required => Stage::Reasoning,
            ReplyStart::Undecided | ReplyStart::Closed => Stage::Answer,
        };
        Self {
            stage: Stage::Start,
            without_tag,
            held: String::new(),
        }
    }

    /// Creates a parser that takes all text as the answer.
    pub fn answer_only() -> Self {
        Self {
            stage: Stage::Answer,
            ..Self::default()
        }
    }

    /// Returns whether no more reasoning can follow.
    pub fn is_past_reasoning(&self) -> bool {
        matches!(self.stage, Stage::Closing | Stage::Answer)
    }

    pub fn push(&mut self, text: &str) -> Vec<ReplyPiece> {
        self.held += text;
        let mut pieces = Vec::new();
        if self.stage == Stage::Start {
            self.read_opening_tag();
        }
        if self.stage == Stage::Reasoning {
            self.read_reasoning(&mut pieces);
        }
        if self.stage == Stage::Closing {
            let space = self.held.len() - self.held.trim_start().len();
            pieces.push(ReplyPiece::Closing(self.take(space)));
            if !self.held.is_empty() {
                self.stage = Stage::Answer;
            }
        }
        if self.stage == Stage::Answer && !self.held.is_empty() {
            pieces.push(ReplyPiece::Answer(self.take(self.held.len())));
        }
        pieces
    }

    /// Returns the text that was held back, once no more can arrive to complete a tag.
    pub fn finish(&mut self) -> Option<ReplyPiece> {
        if self.stage == Stage::Start {
            self.stage = self.without_tag;
        }
        let held = std::mem::take(&mut self.held);
        if held.is_empty() {
            None
        } else if self.stage == Stage::Reasoning {
            Some(ReplyPiece::Reasoning(held))
        } else {
            Some(ReplyPiece::Answer(held))
        }
    }

    fn read_opening_tag(&mut self) {
        let text = self.held.trim_start();
        let tags = ThinkTags::ALL.map(|tags| tags.open);
        if let Some(rest) = tags.iter().find_map(|tag| text.strip_prefix(tag)) {
            self.held = rest.to_owned();
            self.stage = Stage::Reasoning;
        } else if !tags.iter().any(|tag| tag.starts_with(text)) {
            self.stage = self.without_tag;
        }
    }

    fn read_reasoning(&mut self, pieces: &mut Vec<ReplyPiece>) {
        let tags = ThinkTags::ALL.map(|tags| tags.close);
        let ends = tags.iter().map(|tag| before(&self.held, tag));
        let end = ends.fold(self.held.len(), usize::min);
        pieces.push(ReplyPiece::Reasoning(self.take(end)));

        if let Some(tag) = tags.into_iter().find(|tag| self.held.starts_with(tag)) {
            pieces.push(ReplyPiece::Closing(self.take(tag.len())));
            self.stage = Stage::Closing;
        }
    }

    fn take(&mut self, bytes: usize) -> String {
        self.held.drain(..bytes).collect()
    }
}
