//! What a model thinks before an answer of a given form.

use tina_model_files::{ModelError, TextStream, Tokenizer};

/// The marks around thoughts, of all models that this crate knows.
const MARKERS: [[&str; 2]; 4] = [
    ["<think>", "</think>"],
    ["[THINK]", "[/THINK]"],
    ["<seed:think>", "</seed:think>"],
    ["<|START_THINKING|>", "<|END_THINKING|>"],
];

/// Tokens at the end of a prompt in which a mark is looked for.
const PROMPT_END: usize = 16;

/// The thoughts with which an answer may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReasoningBlock {
    pub(crate) markers: [&'static str; 2],
    /// Whether the prompt has opened them already. Otherwise the model may do so.
    pub(crate) is_open: bool,
}

impl ReasoningBlock {
    /// The thoughts that may follow a prompt. There are none if the model has no token that opens them, or if the prompt
    /// has closed them.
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

/// Separates the thoughts before an answer of a given form from the answer.
#[derive(Clone, Debug)]
pub struct ThoughtReader {
    stage: Stage,
    stream: TextStream,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The first token decides whether the model thinks.
    Undecided(ReasoningBlock),
    Thinking(ReasoningBlock),
    /// Line breaks may stand before the answer.
    Space,
    Answer,
}

impl ThoughtReader {
    /// Reads the answer to a prompt.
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

    /// Takes the thoughts from the next tokens. Returns the tokens that belong to the answer, and text that stands before
    /// them.
    pub fn take<'a>(
        &mut self,
        mut tokens: &'a [u32],
        tokenizer: &Tokenizer,
    ) -> Result<(String, &'a [u32]), ModelError> {
        while let Some((next, rest)) = tokens.split_first().filter(|_| self.stage != Stage::Answer)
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

    /// The thoughts, once they have ended or `is_last` says that the answer has.
    pub fn thoughts(&self, is_last: bool) -> Option<&str> {
        let is_over = is_last || !matches!(self.stage, Stage::Undecided(_) | Stage::Thinking(_));
        (is_over && !self.text.is_empty()).then_some(&self.text)
    }
}
