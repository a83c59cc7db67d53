//! Prefills each prompt once for all completions of its request, in chunks.
//!
//! This module also does prefix caching: a prefix that several prompts share, such as a system
//! prompt, is only computed for the first of them.

use std::sync::Arc;

use tina_model::{
    Decoder, KvCache, ModelError, PendingPrefill, PromptKv, kernels::attention::PAGE,
    shared_prefix_len,
};

use crate::request::Request;

/// A prompt that is fully prefilled.
struct PrefilledPrompt {
    request: Arc<Request>,
    kv: PromptKv,
}

/// A prompt whose prefill has not finished.
pub(super) struct PendingPrompt {
    pub(super) request: Arc<Request>,
    pub(super) rows: PendingPrefill,
}

/// The prefilled and pending prompts of all requests that have running completions.
#[derive(Default)]
pub(super) struct PromptCache {
    prefilled: Vec<PrefilledPrompt>,
    /// The prompts that still need prefill, in the order in which they are computed.
    pub(super) pending: Vec<PendingPrompt>,
}

/// Returns whether two requests have the same id and prompt. Request ids can be reused, so
/// comparing the ids is not enough.
pub(super) fn same_prompt(a: &Request, b: &Request) -> bool {
    a.id == b.id && a.prompt == b.prompt
}

impl PromptCache {
    /// Returns the KV cache of the request's prompt if it is prefilled. Otherwise queues the prompt
    /// for prefill, unless it is already queued.
    pub(super) fn get_or_queue(
        &mut self,
        request: &Arc<Request>,
        decoder: &Decoder,
        cache: &mut KvCache,
    ) -> Result<Option<&PromptKv>, ModelError> {
        if !self.has(request) {
            let prompt = decoder.open_prompt(cache, &request.prompt)?;
            // Greedy requests are evaluations, which are never trained on.
            let rows = prompt.for_training(request.params.temperature > 0.0);
            self.pending.push(PendingPrompt {
                request: Arc::clone(request),
                rows,
            });
        }
        let mut computed = self.prefilled.iter();
        let found = computed.find(|prompt| same_prompt(&prompt.request, request));
        Ok(found.map(|prompt| &prompt.kv))
    }

    /// Returns whether the request's prompt is prefilled or queued for prefill.
    pub(super) fn has(&self, request: &Request) -> bool {
        let computed = self.prefilled.iter().map(|prompt| &prompt.request);
        let open = self.pending.iter().map(|prompt| &prompt.request);
        computed
            .chain(open)
            .any(|other| same_prompt(other, request))
    }

    /// Returns how many tokens of each pending prompt the next forward pass may prefill. The count
    /// is 0 for a prompt that is waiting for another prompt to compute their shared prefix.
    pub(super) fn rows_to_compute(&mut self, cache: &mut KvCache) -> Vec<usize> {
        let mut is_ready = vec![true; self.pending.len()];
        if cache.supports_prefix_caching() {
            for (which, is_ready) in is_ready.iter_mut().enumerate() {
                *is_ready = if cache.has_states() {
                    self.reuse_state(which, cache)
                } else {
                    self.reuse_prefix(which, cache)
                };
            }
        }
        let rows = |(prompt, is_ready): (&PendingPrompt, bool)| {
            if is_ready { prompt.rows.next_rows() } else { 0 }
        };
        self.pending.iter().zip(is_ready).map(rows).collect()
    }

    /// Does the job of [`PromptCache::reuse_prefix`] for recurrent layers. The first prompt to reach the end of
    /// a shared prefix saves its state there.
    fn reuse_state(&mut self, which: usize, cache: &mut KvCache) -> bool {
        let (before, rest) = self.pending.split_at_mut(which);
        let Some(PendingPrompt { request, rows }) = rest.first_mut() else {
            return true;
        };
        let shared = |other: &Request| {
            // No prompt saves its state after its last token.
            let saveable = &other.prompt[..other.prompt.len() - 1];
            shared_prefix_len(&request.prompt, saveable) / PAGE * PAGE
        };
        let others = (self.prefilled.iter().map(|prompt| &prompt.request))
            .chain(before.iter().map(|open| &open.request));
        let longest = others.map(|other| shared(other)).max().unwrap_or_default();
        if longest < rows.computed() + PAGE {
            return true;
        }
        let is_on_the_way = |open: &&mut PendingPrompt| {
            shared(&open.request) == longest && open.rows.computed() < longest
        };
        if let Some(open) = before.iter_mut().find(is_on_the_way) {
            open.rows.save_state_at(longest);
            return false;
        }
        cache.reuse_state(rows);
        rows.save_state_at(longest);
        true
    }

    /// Reuses the cached prefix of another prompt, if that saves at least a page. Returns false if
    /// the other prompt has not computed the prefix yet.
    fn reuse_prefix(&mut self, which: usize, cache: &mut KvCache) -> bool {
        let (before, rest) = self.pending.split_at_mut(which);
        let Some(PendingPrompt { request, rows }) = rest.first_mut() else {
            return true;
        };
        // Some of the prompt's tokens may already be cached, because they were reused from a
        // finished sequence.
        let least = rows.computed() + PAGE;
        let shared = |other: &Request| shared_prefix_len(&request.prompt, &other.prompt);
        let computed = self.prefilled.iter();
        let longest = computed.max_by_key(|prompt| shared(&prompt.request));
        if let Some(prompt) = longest.filter(|prompt| shared(&prompt.request) >= least) {
            cache.reuse_prefix(rows, &prompt.kv);
            return true;
        }
        // Only earlier prompts are searched, so the first prompt with this prefix never waits.
        match before.iter().find(|open| shared(&open.request) >= least) {
            Some(open) if open.rows.computed() < shared(&open.request) => false,
            Some(open) => {
                cache.reuse_prefix(rows, &open.rows.so_far());
                true
            }
            None => true,
        }
    }

    /// Marks a pending prompt as prefilled, once its last token has been computed.
    pub(super) fn finish(&mut self, which: usize) -> Result<(), ModelError> {
        let PendingPrompt { request, rows } = self.pending.remove(which);
        let kv = rows.finish()?;
        self.prefilled.push(PrefilledPrompt { request, kv });
        Ok(())
    }

    /// Keeps only the prompts whose request id satisfies `wanted`.
    pub(super) fn retain(&mut self, wanted: impl Fn(u64) -> bool) {
        self.prefilled.retain(|prompt| wanted(prompt.request.id));
        self.pending.retain(|prompt| wanted(prompt.request.id));
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.prefilled.is_empty() && self.pending.is_empty()
    }
}
