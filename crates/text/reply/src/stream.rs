//! Splits a completion into its think block and the rest while it is being generated.
//!
//! Text that was streamed can't be taken back, so only a block at the start is recognized. Further
//! messages before the answer, such as gpt-oss's commentary, count as reasoning.

use crate::{ReplyFormat, ReplyStart, ThinkTags, calls::before, format::atoms};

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
    /// The delimiter that opens the answer may still follow.
    AnswerStart,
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
    /// The opening tags that are recognized, each with the closing tags that can end its block.
    opening_tags: Vec<(String, Vec<String>)>,
    /// The tags that can end the block that is open.
    closing_tags: Vec<String>,
    answer_open: String,
    answer_close: String,
    format: ReplyFormat,
}

impl Default for ReasoningStream {
    fn default() -> Self {
        Self::new(ReplyStart::Undecided, ReplyFormat::unknown())
    }
}

impl ReasoningStream {
    pub fn new(start: ReplyStart<'_>, format: &ReplyFormat) -> Self {
        let without_tag = match start {
            ReplyStart::Opened(_) | ReplyStart::Required => Stage::Reasoning,
            ReplyStart::Undecided | ReplyStart::Closed => Stage::AnswerStart,
        };

        // Models mix up the common tags, so any of them closes a block that one of them has opened.
        let common: Vec<String> = ThinkTags::ALL.map(|tags| tags.close.to_owned()).into();
        let mut opening_tags = Vec::new();
        let mut closing_tags = common.clone();
        if let Some(own) = format.own_think_tags() {
            opening_tags.push((own.open.to_owned(), vec![own.close.to_owned()]));
            if !matches!(start, ReplyStart::Opened(tags) if tags != own) {
                closing_tags = vec![own.close.to_owned()];
            }
        }
        opening_tags.extend(ThinkTags::ALL.map(|tags| (tags.open.to_owned(), common.clone())));

        Self {
            stage: Stage::Start,
            without_tag,
            held: String::new(),
            opening_tags,
            closing_tags,
            answer_open: format.answer().open.trim().to_owned(),
            answer_close: format.answer().close.trim().to_owned(),
            format: format.clone(),
        }
    }

    /// Creates a parser that takes all text as the answer.
    pub fn answer_only() -> Self {
        Self {
            stage: Stage::Answer,
            ..Self::default()
        }
    }

    pub fn push(&mut self, text: &str) -> Vec<ReplyPiece> {
        self.held += text;
        let mut pieces = Vec::new();
        if self.stage == Stage::Start {
            self.read_opening_tag();
        }
        self.read_up_to_answer(&mut pieces);
        while self.stage == Stage::AnswerStart
            && let Some(aside) = self.format.aside(&self.held)
        {
            self.held = aside.to_owned();
            self.stage = Stage::Reasoning;
            self.read_up_to_answer(&mut pieces);
        }
        if self.stage == Stage::AnswerStart {
            self.skip_answer_open();
        }
        if self.stage == Stage::Answer {
            let ready = self.take(self.before_answer_close());
            if !ready.is_empty() {
                pieces.push(ReplyPiece::Answer(ready));
            }
        }
        pieces
    }

    /// Returns the text that was held back, once no more can arrive to complete a tag.
    pub fn finish(&mut self) -> Option<ReplyPiece> {
        if self.stage == Stage::Start {
            self.stage = self.without_tag;
        }
        let mut held = std::mem::take(&mut self.held);
        if self.stage != Stage::Reasoning {
            held.truncate(atoms::before_last(&held, &self.answer_close));
            if self.stage == Stage::AnswerStart
                && atoms::is_unfinished_marker(held.trim(), &self.answer_open)
            {
                held.clear();
            }
        }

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
        let mut tags = self.opening_tags.iter();
        if let Some((open, closing_tags)) = tags.clone().find(|(open, _)| text.starts_with(open)) {
            self.held = text[open.len()..].to_owned();
            self.closing_tags = closing_tags.clone();
            self.stage = Stage::Reasoning;
        } else if !tags.any(|(open, _)| open.starts_with(text)) {
            self.stage = self.without_tag;
        }
    }

    fn read_up_to_answer(&mut self, pieces: &mut Vec<ReplyPiece>) {
        if self.stage == Stage::Reasoning {
            self.read_reasoning(pieces);
        }
        if self.stage == Stage::Closing {
            let space = self.held.len() - self.held.trim_start().len();
            pieces.push(ReplyPiece::Closing(self.take(space)));
            if !self.held.is_empty() {
                self.stage = Stage::AnswerStart;
            }
        }
    }

    fn read_reasoning(&mut self, pieces: &mut Vec<ReplyPiece>) {
        let ends = self.closing_tags.iter().map(|tag| before(&self.held, tag));
        let end = ends.fold(self.held.len(), usize::min);
        pieces.push(ReplyPiece::Reasoning(self.take(end)));

        let mut tags = self.closing_tags.iter();
        if let Some(tag) = tags.find(|tag| self.held.starts_with(*tag)) {
            pieces.push(ReplyPiece::Closing(self.take(tag.len())));
            self.stage = Stage::Closing;
        }
    }

    fn skip_answer_open(&mut self) {
        let text = self.held.trim_start();
        if self.answer_open.is_empty() {
            self.stage = Stage::Answer;
        } else if let Some(answer) = atoms::after_delimiter(text, &self.answer_open) {
            // Whitespace belongs to the delimiter, so the answer begins after all of it.
            if !answer.trim().is_empty() {
                self.held = answer.trim_start().to_owned();
                self.stage = Stage::Answer;
            }
        } else if !self.answer_open.starts_with(text) && !self.format.may_begin_aside(text) {
            self.stage = Stage::Answer;
        }
    }

    /// Returns how much of the held text can't be part of the delimiter that ends the answer.
    fn before_answer_close(&self) -> usize {
        let text = self.held.trim_end();
        let mut starts = text.char_indices().map(|(at, _)| at);
        let start = starts.find(|&at| self.answer_close.starts_with(&text[at..]));
        start.unwrap_or(self.held.len())
    }

    fn take(&mut self, bytes: usize) -> String {
        self.held.drain(..bytes).collect()
    }
}
