//! Handles the reasoning block (`<think>…</think>`) that may precede a constrained answer.

use tina_model_files::{ModelError, Tokenizer};
use tina_reply::{ReasoningMode, ReplyStart, ThinkTags};

/// The unconstrained think block that a model may generate at the start of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReasoningBlock<'a> {
    pub(crate) tags: ThinkTags<'a>,
    /// Whether the prompt has already opened the block. Otherwise the model may open it.
    pub(crate) is_open: bool,
}

impl<'a> ReasoningBlock<'a> {
    /// Returns the reasoning block that may follow a prompt, or `None` if the model has no opening
    /// token or the prompt has already closed the block.
    pub fn after(prompt: &[u32], tokenizer: &'a Tokenizer) -> Result<Option<Self>, ModelError> {
        let end = prompt_end(prompt, tokenizer)?;
        let format = tokenizer.reply_format();
        Ok(
            match ReplyStart::after(&end, format, ReasoningMode::Optional) {
                ReplyStart::Closed => None,
                ReplyStart::Opened(tags) => Some(Self {
                    tags,
                    is_open: true,
                }),
                ReplyStart::Undecided | ReplyStart::Required => {
                    let tags = format.own_think_tags().or_else(|| think_tokens(tokenizer));
                    tags.map(|tags| Self {
                        tags,
                        is_open: false,
                    })
                }
            },
        )
    }
}

/// Decodes enough of the end of a prompt to tell whether it opens or closes the reasoning.
pub fn prompt_end(prompt: &[u32], tokenizer: &Tokenizer) -> Result<String, ModelError> {
    let start = prompt.len().saturating_sub(ReplyStart::PROMPT_TOKENS);
    tokenizer.decode(&prompt[start..], false)
}

/// Returns the common think tags whose opening tag is a token of the model's vocabulary.
pub fn think_tokens(tokenizer: &Tokenizer) -> Option<ThinkTags<'static>> {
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
