//! Prefix caching: finds KV cache pages by a hash of their tokens and all tokens before them.

use std::{collections::HashMap, sync::Arc};

use aws_lc_rs::digest::{Context, SHA256};

use super::state::SequenceState;
use crate::kernels::attention::PAGE;

/// The SHA-256 of a page's tokens and all tokens before them. The page's keys and values depend
/// only on those tokens.
type PageKey = [u8; 32];

/// A page whose keys and values a prompt can reuse.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedPage {
    pub(super) id: u32,
    /// Whether the page holds tokens of a completion.
    pub(super) sampled: bool,
}

/// The recurrent state after the last token of a cached page.
#[derive(Debug)]
struct SavedState {
    state: Arc<SequenceState>,
    /// The value of [`PrefixCache::clock`] when the state was last saved or found.
    used_at: u64,
    ends_completion: bool,
}

impl SavedState {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.state) == 1
    }
}

/// A cached prefix whose recurrent state was saved. Its last page may be partly filled.
pub(super) struct PrefixWithState<Pages> {
    pub(super) tokens: usize,
    pub(super) pages: Pages,
    pub(super) state: Arc<SequenceState>,
}

/// The prefix cache: the KV pages of finished sequences, looked up by a hash of their tokens.
#[derive(Debug, Default)]
pub(super) struct PrefixCache {
    pages: HashMap<PageKey, CachedPage>,
    keys: HashMap<u32, PageKey>,
    states: HashMap<PageKey, SavedState>,
    clock: u64,
}

impl PrefixCache {
    /// Adds the pages that hold `tokens`, given their page table. The first `prompt` tokens are a prompt.
    /// Returns the key of the last page.
    pub(super) fn insert(
        &mut self,
        tokens: &[u32],
        prompt: usize,
        pages: &[u32],
    ) -> Option<PageKey> {
        let mut last = None;
        for (at, (key, &id)) in page_keys(tokens).zip(pages).enumerate() {
            let sampled = ((at + 1) * PAGE).min(tokens.len()) > prompt;
            self.pages.entry(key).or_insert_with(|| {
                self.keys.insert(id, key);
                CachedPage { id, sampled }
            });
            last = Some(key);
        }
        last
    }

    /// Adds the state at the end of the page that has this key.
    pub(super) fn insert_state(
        &mut self,
        key: PageKey,
        state: &Arc<SequenceState>,
        ends_completion: bool,
    ) {
        // Completions that shared a row can end in one pass. A state with two keys would never be idle.
        self.states
            .retain(|_, saved| !Arc::ptr_eq(&saved.state, state));
        self.clock += 1;
        let (state, used_at) = (Arc::clone(state), self.clock);
        self.states.insert(
            key,
            SavedState {
                state,
                used_at,
                ends_completion,
            },
        );
    }

    /// Returns the full pages of the longest cached prefix of `tokens`.
    pub(super) fn find(&self, tokens: &[u32]) -> Vec<CachedPage> {
        let pages = page_keys(full_pages(tokens)).map_while(|key| self.pages.get(&key));
        pages.copied().collect()
    }

    /// Returns the longest prefix of `tokens` that has a saved state and more than `least` tokens. `found` is
    /// the result of [`PrefixCache::find`].
    pub(super) fn find_state(
        &mut self,
        tokens: &[u32],
        found: &[CachedPage],
        least: usize,
    ) -> Option<PrefixWithState<Vec<CachedPage>>> {
        let key_after = |pages: usize| {
            pages
                .checked_sub(1)
                .map_or([0; 32], |last| self.keys[&found[last].id])
        };
        let full = found.len() * PAGE;
        let in_next_page = (full + 1..=tokens.len().min(full + PAGE - 1))
            .map(|len| (len, page_key(&key_after(found.len()), &tokens[full..len])));
        let at_page_ends = (1..=found.len()).map(|pages| (pages * PAGE, key_after(pages)));
        let (len, key) = at_page_ends
            .chain(in_next_page)
            .rfind(|(len, key)| *len > least && self.states.contains_key(key))?;

        let last = self.pages[&key];
        let SavedState {
            state,
            ends_completion,
            ..
        } = self.states.remove(&key)?;
        // A completion has one next turn, which then needs no copy. A prompt's prefix may have many users.
        if !ends_completion {
            self.insert_state(key, &state, false);
        }
        Some(PrefixWithState {
            tokens: len,
            pages: [&found[..len.div_ceil(PAGE) - 1], &[last]].concat(),
            state,
        })
    }

    /// The number of saved states that no prompt or sequence uses.
    pub(super) fn idle_states(&self) -> usize {
        self.states.values().filter(|saved| saved.is_idle()).count()
    }

    /// Drops all but the `count` most recently used of the idle states.
    pub(super) fn evict_states(&mut self, count: usize) {
        let idle = self.states.iter().filter(|(_, saved)| saved.is_idle());
        let mut idle = Vec::from_iter(idle.map(|(key, saved)| (saved.used_at, *key)));
        idle.sort_unstable();
        for (_, key) in idle.iter().rev().skip(count) {
            self.states.remove(key);
        }
    }

    pub(super) fn contains(&self, page: u32) -> bool {
        self.keys.contains_key(&page)
    }

    /// Removes a page that is about to be overwritten.
    pub(super) fn remove(&mut self, page: u32) {
        if let Some(key) = self.keys.remove(&page) {
            self.pages.remove(&key);
            self.states.remove(&key);
        }
    }
}

/// Returns `tokens` without those of a partly filled last page.
pub(super) fn full_pages(tokens: &[u32]) -> &[u32] {
    &tokens[..tokens.len() / PAGE * PAGE]
}

/// Computes the hash of each page of `tokens`.
fn page_keys(tokens: &[u32]) -> impl Iterator<Item = PageKey> {
    tokens.chunks(PAGE).scan([0; 32], |key, tokens| {
        *key = page_key(key, tokens);
        Some(*key)
    })
}

fn page_key(previous: &PageKey, tokens: &[u32]) -> PageKey {
    let mut hash = Context::new(&SHA256);
    hash.update(previous);
    tokens.iter().for_each(|t| hash.update(&t.to_le_bytes()));
    let mut key = [0; 32];
    key.copy_from_slice(hash.finish().as_ref());
    key
}
