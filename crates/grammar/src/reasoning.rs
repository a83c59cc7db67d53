//! Handles the reasoning block (`<think>…</think>`) that may precede a constrained answer.

use tina_model_files::{ModelError, Tokenizer};
use tina_reply::{ReasoningMode, ReplyStart, ThinkTags};

/// The unconstrained think block that a model may generate at the start of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReasoningBlock {
    pub(crate) tags: ThinkTags,
    /// Whether the prompt has already opened the block. Otherwise the model may open it.
    pub(crate) is_open: bool,
}

impl ReasoningBlock {
    /// Returns the reasoning block that may follow a prompt, or `None` if the model has no opening
    /// token or the prompt has already closed the block.
    pub fn after(prompt: &[u32], tokenizer: &Tokenizer) -> Result<Option<Self>, ModelError> {
        let end = prompt_end(prompt, tokenizer)?;
        Ok(match ReplyStart::after(&end, ReasoningMode::Optional) {
            ReplyStart::Closed => None,
            ReplyStart::Opened(tags) => Some(Self {
                tags,
                is_open: true,
            }),
            ReplyStart::Undecided | ReplyStart::Required => {
                think_tokens(tokenizer).map(|tags| Self {
                    tags,
                    is_open: false,
                })
            }
        })
    }
}

/// Decodes enough of the end of a prompt to tell whether it opens or closes the reasoning.
pub fn prompt_end(prompt: &[u32], tokenizer: &Tokenizer) -> Result<String, ModelError> {
    let start = prompt.len().saturating_sub(ReplyStart::PROMPT_TOKENS);
    tokenizer.decode(&prompt[start..], false)
}

/// Returns the think tags whose opening tag is a token of the model's vocabulary.
pub fn think_tokens(tokenizer: &Tokenizer) -> Option<ThinkTags> {
    ThinkTags::ALL
        .into_iter()
        .find(|tags| token(tags.open, tokenizer).is_some())
}

pub(crate) fn token(marker: &str, tokenizer: &Tokenizer) -> Option<u32> {
    match tokenizer.encode(marker).ok()?[..] {
        [token] => Some(token),
        _ => None,
    }
}
