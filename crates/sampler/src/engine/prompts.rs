//! Computes each prompt once for all completions of its request, some rows at a time.
//!
//! Prompts with the same beginning, such as a system prompt, share it. It is computed for the first of them.

use std::sync::Arc;

use tina_model::{
    Decoder, KvCache, ModelError, OpenPrompt, PromptKv, kernels::attention::PAGE, shared_beginning,
};

use crate::request::Request;

/// A prompt whose keys and values are computed.
struct Computed {
    request: Arc<Request>,
    kv: PromptKv,
}

/// A prompt with rows that are not yet computed.
pub(super) struct Open {
    pub(super) request: Arc<Request>,
    pub(super) rows: OpenPrompt,
}

/// The prompts of all requests that have samples in slots.
#[derive(Default)]
pub(super) struct Prompts {
    computed: Vec<Computed>,
    /// The open prompts, in the order in which they are computed.
    pub(super) open: Vec<Open>,
}

/// Whether two requests have the same prompt. Ids may be used again, so the content is compared, too.
pub(super) fn same_prompt(a: &Request, b: &Request) -> bool {
    a.id == b.id && a.prompt == b.prompt
}

impl Prompts {
    /// Returns the prompt of `request` if it is computed. Otherwise opens it, unless it is open already.
    pub(super) fn find(
        &mut self,
        request: &Arc<Request>,
        decoder: &Decoder,
        cache: &mut KvCache,
    ) -> Result<Option<&PromptKv>, ModelError> {
        if !self.has(request) {
            let prompt = decoder.open_prompt(cache, &request.prompt)?;
            // Evaluations are greedy.
            let rows = prompt.for_learning(request.params.temperature > 0.0);
            self.open.push(Open {
                request: Arc::clone(request),
                rows,
            });
        }
        let mut computed = self.computed.iter();
        let found = computed.find(|prompt| same_prompt(&prompt.request, request));
        Ok(found.map(|prompt| &prompt.kv))
    }

    /// Whether the prompt of `request` is computed or open.
    pub(super) fn has(&self, request: &Request) -> bool {
        let computed = self.computed.iter().map(|prompt| &prompt.request);
        let open = self.open.iter().map(|prompt| &prompt.request);
        computed
            .chain(open)
            .any(|other| same_prompt(other, request))
    }

    /// The number of rows of each open prompt that the next pass may compute. It is 0 while another prompt computes a
    /// beginning that both have.
    pub(super) fn rows_to_compute(&mut self, cache: &mut KvCache) -> Vec<usize> {
        let mut rows = vec![0; self.open.len()];
        for which in 0..rows.len() {
            if self.reuse_beginning(which, cache) {
                rows[which] = self.open[which].rows.rest();
            }
        }
        rows
    }

    /// Copies the common beginning with another prompt, if that saves a page or more. Returns false if the other prompt
    /// must compute it first.
    fn reuse_beginning(&mut self, which: usize, cache: &mut KvCache) -> bool {
        if !cache.shares_beginnings() {
            return true;
        }
        let (before, rest) = self.open.split_at_mut(which);
        let Some(Open { request, rows }) = rest.first_mut() else {
            return true;
        };
        // The prompt may already have some rows from a finished sequence.
        let least = rows.computed() + PAGE;
        let shared = |other: &Request| shared_beginning(&request.prompt, &other.prompt);
        let computed = self.computed.iter();
        let longest = computed.max_by_key(|prompt| shared(&prompt.request));
        if let Some(prompt) = longest.filter(|prompt| shared(&prompt.request) >= least) {
            cache.reuse(rows, &prompt.kv);
            return true;
        }
        // Only earlier prompts are searched, so the first prompt with this beginning waits for no other.
        match before.iter().find(|open| shared(&open.request) >= least) {
            Some(open) if open.rows.computed() < shared(&open.request) => false,
            Some(open) => {
                cache.reuse(rows, &open.rows.so_far());
                true
            }
            None => true,
        }
    }

    /// Moves an open prompt to the computed ones after its last row.
    pub(super) fn finish(&mut self, which: usize) -> Result<(), ModelError> {
        let Open { request, rows } = self.open.remove(which);
        let kv = rows.finish()?;
        self.computed.push(Computed { request, kv });
        Ok(())
    }

    /// Keeps only the prompts of wanted requests.
    pub(super) fn retain(&mut self, wanted: impl Fn(u64) -> bool) {
        self.computed.retain(|prompt| wanted(prompt.request.id));
        self.open.retain(|prompt| wanted(prompt.request.id));
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.computed.is_empty() && self.open.is_empty()
    }
}
