//! Prompts that are computed into the cache, some rows at a time (prefill).

use std::sync::Arc;

use super::{Floats, KvCache, PromptKv};
use crate::{kernels::attention::PAGE, packed_rows::text_keys};
use tina_model_files::{ModelError, Result};

/// A prompt that is being computed, some rows at a time. Dropping it frees its memory.
#[derive(Debug)]
pub struct OpenPrompt {
    /// The whole prompt. Only its computed rows have keys and values.
    pub(super) kv: PromptKv,
    /// The number of computed rows.
    done: usize,
}

impl OpenPrompt {
    /// Says whether learning will need the rows of this prompt and of its completions
    /// ([`Decoder::share_adapter`](crate::Decoder::share_adapter)).
    #[must_use]
    pub fn for_learning(mut self, for_learning: bool) -> Self {
        self.kv.for_learning = for_learning;
        self
    }

    /// The number of rows that are not yet computed.
    pub fn rest(&self) -> usize {
        self.kv.len() - self.done
    }

    pub fn computed(&self) -> usize {
        self.done
    }

    /// The computed rows, for another prompt with the same beginning.
    pub fn so_far(&self) -> PromptKv {
        PromptKv {
            tokens: self.kv.tokens[..self.done].into(),
            last: None,
            ..self.kv.clone()
        }
    }

    /// The whole prompt, for the completions of its group.
    ///
    /// # Errors
    /// When some of its rows are not yet computed.
    pub fn finish(self) -> Result<PromptKv> {
        if self.rest() > 0 {
            return Err(ModelError::OutOfRange(format!(
                "a prompt of {} tokens, of which {} are computed",
                self.kv.len(),
                self.done
            )));
        }
        Ok(self.kv)
    }

    /// The next tokens, and the position of the first of them.
    pub(crate) fn next(&self, rows: usize) -> (&[u32], usize) {
        (&self.kv.tokens[self.done..self.done + rows], self.done)
    }

    /// The keys of the texts that end in the next rows, if learning needs them.
    pub(crate) fn next_keys(&self, rows: usize) -> Vec<Option<u64>> {
        if !self.kv.for_learning {
            return vec![None; rows];
        }
        let keys = text_keys(0, &self.kv.tokens[..self.done + rows]);
        keys.skip(self.done).map(Some).collect()
    }

    /// Marks the next rows as computed. Their keys and values must be in the cache.
    pub(crate) fn advance(&mut self, rows: usize) {
        self.done += rows;
    }

    /// Stores the logits of the last token.
    pub(crate) fn keep(&mut self, row: Floats) {
        self.kv.last = Some(Arc::new(row));
    }

    /// The pages by position, and the next position.
    pub(super) fn place(&self) -> (&[u32], usize) {
        (self.kv.pages.pages(), self.done)
    }
}

/// The number of tokens that `prompt` can reuse from another prompt with the same beginning. The last token is never
/// reused, because its logits are needed.
pub fn shared_beginning(prompt: &[u32], other: &[u32]) -> usize {
    let alike = prompt.iter().zip(other).take_while(|(a, b)| a == b).count();
    alike.min(prompt.len().saturating_sub(1))
}

impl KvCache {
    /// Copies the common beginning of `prompt` and `from`, if `prompt` has computed less. Full pages are shared, and
    /// the page in which the beginning ends is copied.
    pub fn reuse(&mut self, prompt: &mut OpenPrompt, from: &PromptKv) {
        let (pool, source, own) = (&mut self.pool, &from.pages, &prompt.kv.pages);
        let rows = shared_beginning(&prompt.kv.tokens, &from.tokens);
        if rows <= prompt.done || !pool.knows(source) || self.states.bytes_each() > 0 {
            return;
        }
        let whole = rows / PAGE;
        let mut lease = pool.lease();
        pool.share(&mut lease, &source.pages()[..whole]);
        pool.share(&mut lease, &own.pages()[whole..]);
        if !rows.is_multiple_of(PAGE) {
            pool.pages.copy(source.pages()[whole], own.pages()[whole]);
        }
        prompt.kv.pages = Arc::new(lease);
        prompt.done = rows;
    }

    /// Allocates memory for a prompt. If a finished sequence had the same beginning, that part is already computed.
    pub(crate) fn open_prompt(&mut self, tokens: &[u32]) -> Result<OpenPrompt> {
        self.check_prompt(tokens.len())?;
        // The last token is always computed, because its logits are needed.
        let (_, before) = tokens.split_last().unwrap_or((&0, &[]));
        let mut lease = self.pool.reuse(before);
        let reused = lease.pages().len();
        for _ in reused..tokens.len().div_ceil(PAGE) {
            self.pool.take(&mut lease)?;
        }
        let kv = PromptKv {
            tokens: tokens.into(),
            pages: Arc::new(lease),
            state: None,
            last: None,
            for_learning: false,
        };
        let done = reused * PAGE;
        Ok(OpenPrompt { kv, done })
    }
}
