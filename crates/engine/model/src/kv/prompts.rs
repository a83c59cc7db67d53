//! Chunked prefill: prompts are computed into the KV cache a few tokens at a time.

use std::{collections::BTreeSet, sync::Arc};

use super::{KvCache, PromptKv, pool::Lease};
use crate::{backend::DeviceData, kernels::attention::PAGE, packed_rows::prefix_hashes};
use tina_model_files::{ModelError, Result};

/// A prompt whose prefill is in progress. Dropping it frees its KV cache pages.
#[derive(Debug)]
pub struct PendingPrefill {
    /// The whole prompt. Only the prefilled tokens have keys and values.
    pub(super) kv: PromptKv,
    /// The number of tokens that are already prefilled.
    done: usize,
    /// The numbers of tokens after which the recurrent state goes into the prefix cache.
    pub(super) state_positions: BTreeSet<usize>,
}

impl PendingPrefill {
    /// Sets whether training will reuse the activations of this prompt and its completions
    /// ([`Decoder::share_adapter`](crate::Decoder::share_adapter)).
    #[must_use]
    pub fn for_training(mut self, for_learning: bool) -> Self {
        self.kv.for_training = for_learning;
        self
    }

    /// The number of tokens that remain to be prefilled.
    pub fn remaining(&self) -> usize {
        self.kv.len() - self.done
    }

    pub fn computed(&self) -> usize {
        self.done
    }

    /// Returns the keys and values of the tokens prefilled so far, so that a prompt with the same
    /// prefix can share them.
    pub fn so_far(&self) -> PromptKv {
        PromptKv {
            tokens: self.kv.tokens[..self.done].into(),
            last: None,
            ..self.kv.clone()
        }
    }

    /// Returns the prefilled prompt, which the completions of its group share.
    ///
    /// # Errors
    /// Fails if prefill hasn't finished.
    pub fn finish(self) -> Result<PromptKv> {
        if self.remaining() > 0 {
            return Err(ModelError::OutOfRange(format!(
                "the prompt has {} tokens, but only {} are prefilled",
                self.kv.len(),
                self.done
            )));
        }
        Ok(self.kv)
    }

    /// Returns the next `rows` tokens to prefill, and the position of the first.
    pub(crate) fn next(&self, rows: usize) -> (&[u32], usize) {
        (&self.kv.tokens[self.done..self.done + rows], self.done)
    }

    /// Returns the tokens from the start of the prompt to the end of the next `rows` ones.
    pub(crate) fn tokens_through(&self, rows: usize) -> &[u32] {
        &self.kv.tokens[..self.done + rows]
    }

    /// Returns, for each of the next `rows` tokens, the hash of the token prefix that ends with it.
    /// The entries are `None` unless training will reuse the activations.
    pub(crate) fn next_keys(&self, rows: usize) -> Vec<Option<u64>> {
        if !self.kv.for_training {
            return vec![None; rows];
        }
        let keys = prefix_hashes(0, &self.kv.tokens[..self.done + rows]);
        keys.skip(self.done).map(Some).collect()
    }

    /// Marks the next `rows` tokens as prefilled. Their keys and values must be in the cache.
    pub(crate) fn advance(&mut self, rows: usize) {
        self.done += rows;
    }

    /// Stores the logits of the last token.
    pub(crate) fn set_last_logits(&mut self, row: DeviceData) {
        self.kv.last = Some(Arc::new(row));
    }

    /// Returns the page table and the next position to prefill.
    pub(super) fn place(&self) -> (&[u32], usize) {
        (self.kv.pages.pages(), self.done)
    }
}

/// The length of the common prefix that `prompt` can reuse from `other`. The last token is never
/// reused, because its logits are needed.
pub fn shared_prefix_len(prompt: &[u32], other: &[u32]) -> usize {
    let alike = prompt.iter().zip(other).take_while(|(a, b)| a == b).count();
    alike.min(prompt.len().saturating_sub(1))
}

impl KvCache {
    /// Lets `prompt` reuse the keys and values of the prefix that it has in common with `from`, if
    /// that prefix is longer than what `prompt` has already prefilled. A cache with states needs
    /// [`KvCache::reuse_state`] instead.
    pub fn reuse_prefix(&mut self, prompt: &mut PendingPrefill, from: &PromptKv) {
        let rows = shared_prefix_len(&prompt.kv.tokens, &from.tokens);
        if rows > prompt.done && self.pool.knows(&from.pages) && !self.has_states() {
            self.continue_from(prompt, &from.pages, rows);
        }
    }

    /// Gives `prompt` the first `rows` tokens of `source`. Full pages are shared, and the page in which they
    /// end is copied.
    pub(super) fn continue_from(
        &mut self,
        prompt: &mut PendingPrefill,
        source: &Lease,
        rows: usize,
    ) {
        let (pool, own) = (&mut self.pool, &prompt.kv.pages);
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

    /// Allocates pages for a prompt. Tokens that hit the prefix cache count as already prefilled.
    pub(crate) fn open_prompt(&mut self, tokens: &[u32]) -> Result<PendingPrefill> {
        self.check_prompt(tokens.len())?;
        // The last token is always computed, because its logits are needed.
        let (_, before) = tokens.split_last().unwrap_or((&0, &[]));
        if self.has_states() && self.supports_prefix_caching() {
            return self.open_with_state(tokens, before);
        }
        let lease = self.pool.lease_cached_prefix(before);
        self.open_after(tokens, lease)
    }

    /// Creates a prompt whose first pages are the full pages of `lease`.
    pub(super) fn open_after(
        &mut self,
        tokens: &[u32],
        mut lease: Lease,
    ) -> Result<PendingPrefill> {
        let reused = lease.pages().len();
        for _ in reused..tokens.len().div_ceil(PAGE) {
            self.pool.take(&mut lease)?;
        }
        let kv = PromptKv {
            tokens: tokens.into(),
            pages: Arc::new(lease),
            state: None,
            last: None,
            for_training: false,
        };
        Ok(PendingPrefill {
            kv,
            done: reused * PAGE,
            state_positions: BTreeSet::new(),
        })
    }
}
