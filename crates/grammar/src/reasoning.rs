//! Handles the reasoning block (`<think>…</think>`) that may precede a constrained answer.

use tina_model_files::{ModelError, TextStream, Tokenizer};

/// The opening and closing markers of reasoning blocks in the supported models.
const MARKERS: [[&str; 2]; 4] = [
    ["<think>", "</think>"],
    ["[THINK]", "[/THINK]"],
    ["<seed:think>", "</seed:think>"],
    ["<|START_THINKING|>", "<|END_THINKING|>"],
];

/// How many tokens at the end of a prompt are searched for a reasoning marker.
const PROMPT_END: usize = 16;

/// Describes the reasoning block (such as `<think>…</think>`) that a model may generate at the
/// start of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReasoningBlock {
    pub(crate) markers: [&'static str; 2],
    /// Whether the prompt has already opened the block. Otherwise the model may open it.
    pub(crate) is_open: bool,
}

impl ReasoningBlock {
    /// Returns the reasoning block that may follow a prompt, or `None` if the model has no opening
    /// token or the prompt has already closed the block.
    pub(crate) fn after(prompt: &[u32], tokenizer: &Tokenizer) -> Result<Option<Self>, ModelError> {
        let end = tokenizer.decode(&prompt[prompt.len().saturating_sub(PROMPT_END)..], false)?;
        let end = end.trim_end();
        if MARKERS.iter().any(|[_, close]| end.ends_with(close)) {
            return Ok(None);
        }
        let opened = MARKERS.into_iter().find(|[open, _]| end.ends_with(open));
        let is_known = |[open, _]: &[&str; 2]| token(open, tokenizer).is_some();
        let is_open = opened.is_some();
        let markers = opened.or_else(|| MARKERS.into_iter().find(is_known));
        Ok(markers.map(|markers| Self { markers, is_open }))
    }
}

pub(crate) fn token(marker: &str, tokenizer: &Tokenizer) -> Option<u32> {
    match tokenizer.encode(marker).ok()?[..] {
        [token] => Some(token),
        _ => None,
    }
}

/// A streaming parser that separates the reasoning block from the constrained answer after it.
#[derive(Clone, Debug)]
pub struct ReasoningParser {
    stage: Stage,
    stream: TextStream,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No token has been seen yet. The completion's first token will show whether it has a
    /// reasoning block.
    Undecided(ReasoningBlock),
    Thinking(ReasoningBlock),
    /// The reasoning block has ended, and the parser is skipping the whitespace before the answer.
    Space,
    Answer,
}

impl ReasoningParser {
    /// Creates a parser for a completion of this prompt.
    pub fn new(prompt: &[u32], tokenizer: &Tokenizer) -> Result<Self, ModelError> {
        let stage = match ReasoningBlock::after(prompt, tokenizer)? {
            None => Stage::Answer,
            Some(thoughts) if thoughts.is_open => Stage::Thinking(thoughts),
            Some(thoughts) => Stage::Undecided(thoughts),
        };
        Ok(Self {
            stage,
            stream: TextStream::new(false),
            text: String::new(),
        })
    }

    /// Feeds newly generated tokens to the parser, which consumes those inside the reasoning block.
    /// Returns the answer text that follows the closing marker within the same token, if any, and
    /// the remaining tokens, which belong to the answer.
    pub fn take<'a>(
        &mut self,
        mut tokens: &'a [u32],
        tokenizer: &Tokenizer,
    ) -> Result<(String, &'a [u32]), ModelError> {
        while self.stage != Stage::Answer
            && let Some((next, rest)) = tokens.split_first()
        {
            let text = self.stream.push(tokenizer, &[*next], false)?;
            match self.stage {
                Stage::Undecided(thoughts) if text.trim() == thoughts.markers[0] => {
                    self.stage = Stage::Thinking(thoughts);
                }
                Stage::Space if text.trim().is_empty() => {}
                Stage::Thinking(thoughts) => {
                    self.text += &text;
                    if let Some((thoughts, answer)) = self.text.split_once(thoughts.markers[1]) {
                        let answer = answer.trim_start().to_owned();
                        self.text = thoughts.trim().to_owned();
                        self.stage = Stage::Space;
                        if !answer.is_empty() {
                            self.stage = Stage::Answer;
                            return Ok((answer, rest));
                        }
                    }
                }
                Stage::Undecided(_) | Stage::Space | Stage::Answer => {
                    self.stage = Stage::Answer;
                    break;
                }
            }
            tokens = rest;
        }
        Ok((String::new(), tokens))
    }

    /// Returns the reasoning text once the block is closed, or once `is_last` says that the
    /// completion has ended.
    pub fn reasoning(&self, is_last: bool) -> Option<&str> {
        let is_over = is_last || !matches!(self.stage, Stage::Undecided(_) | Stage::Thinking(_));
        (is_over && !self.text.is_empty()).then_some(&self.text)
    }
}
