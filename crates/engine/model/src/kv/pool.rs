//! The page allocator of the KV cache. Pages are reference-counted, and cached prefixes are evicted
//! in LRU order.

use std::{
    collections::VecDeque,
    mem,
    ops::Range,
    sync::{Arc, Mutex},
};

use super::{
    prefix::{CachedPage, PrefixCache, PrefixWithState, full_pages},
    state::SequenceState,
};
use crate::{backend::KvStorage, kernels::attention::PAGE, lock};
use tina_model_files::Result;

/// The reference counts and free lists of all pages.
#[derive(Debug, Default)]
struct PageAllocator {
    /// Unreferenced pages that aren't in the prefix cache. The last one is taken first.
    free: Vec<u32>,
    /// Unreferenced pages in the prefix cache, with the least recently used first. They are evicted
    /// when `free` is empty.
    reusable: VecDeque<u32>,
    ref_counts: Vec<u32>,
    prefixes: PrefixCache,
    /// Whether any prompt has reused tokens of a completion, which indicates multi-turn
    /// conversations.
    has_conversations: bool,
}

impl PageAllocator {
    /// Adds newly allocated pages to the free list.
    fn add(&mut self, new: Range<u32>) {
        self.ref_counts.resize(new.end as usize, 0);
        self.free.extend(new.rev());
    }

    /// Takes an unreferenced page, and evicts it from the prefix cache if necessary.
    fn take(&mut self) -> Option<u32> {
        let page = self.free.pop().or_else(|| self.reusable.pop_front())?;
        self.prefixes.remove(page);
        Some(page)
    }

    /// Removes the pages whose index is `count` or higher. None of them may still be referenced.
    fn truncate(&mut self, count: usize) {
        let gone = count as u32..self.ref_counts.len() as u32;
        gone.clone().for_each(|page| self.prefixes.remove(page));
        self.ref_counts.truncate(count);
        self.free.retain(|page| !gone.contains(page));
        self.reusable.retain(|page| !gone.contains(page));
    }

    /// References pages of the prefix cache, and returns their ids.
    fn reference(&mut self, cached: &[CachedPage]) -> Vec<u32> {
        self.has_conversations |= cached.last().is_some_and(|page| page.sampled);
        for page in cached {
            self.ref_counts[page.id as usize] += 1;
        }
        let ref_counts = &self.ref_counts;
        self.reusable.retain(|page| ref_counts[*page as usize] == 0);
        cached.iter().map(|page| page.id).collect()
    }

    /// The number of unreferenced pages.
    fn available(&self) -> usize {
        self.free.len() + self.reusable.len()
    }
}

/// The memory of the KV cache, together with its allocator.
#[derive(Debug)]
pub(super) struct PagePool {
    pub(super) pages: Box<dyn KvStorage>,
    allocator: Arc<Mutex<PageAllocator>>,
    /// The size in bytes up to which the pool grows instead of evicting cached prefixes. See
    /// [`KvCache::grow_for_conversations`](super::KvCache::grow_for_conversations).
    pub(super) conversation_bytes: usize,
}

/// A counted reference to some pages. Dropping it frees those that no other lease refers to.
#[derive(Debug)]
pub(super) struct Lease {
    pages: Vec<u32>,
    allocator: Arc<Mutex<PageAllocator>>,
}

impl PagePool {
    /// The size of all allocated pages.
    pub(super) fn bytes(&self) -> usize {
        self.pages.count() * self.pages.layout().page_bytes
    }

    pub(super) fn new(pages: Box<dyn KvStorage>) -> Self {
        Self {
            pages,
            allocator: Arc::default(),
            conversation_bytes: 0,
        }
    }

    /// Creates an empty [`Lease`], a reference-counted handle to which pages can be added.
    pub(super) fn lease(&self) -> Lease {
        Lease {
            pages: Vec::new(),
            allocator: Arc::clone(&self.allocator),
        }
    }

    /// Whether the pages of `lease` belong to this pool.
    pub(super) fn knows(&self, lease: &Lease) -> bool {
        Arc::ptr_eq(&self.allocator, &lease.allocator)
    }

    /// Allocates one KV cache page, adds it to `lease`, and returns its ID.
    pub(super) fn take(&mut self, lease: &mut Lease) -> Result<u32> {
        let mut allocator = lock(&self.allocator);
        let overwrites = allocator.free.is_empty() && !allocator.reusable.is_empty();
        if overwrites && allocator.has_conversations && self.bytes() < self.conversation_bytes {
            match self.pages.grow() {
                Ok(new) => allocator.add(new),
                // The GPU is out of memory, so from now on evict cached prefixes instead of growing
                // the cache to keep them.
                Err(_) => self.conversation_bytes = 0,
            }
        }
        let page = match allocator.take() {
            Some(page) => page,
            None => {
                let mut new = self.pages.grow()?;
                let first = new.start;
                new.start += 1;
                allocator.add(new);
                first
            }
        };
        allocator.ref_counts[page as usize] = 1;
        lease.pages.push(page);
        Ok(page)
    }

    /// Allocates free pages in advance on a GPU. On a CPU pages are allocated when they are taken.
    pub(super) fn reserve(&mut self, pages: usize) -> Result<()> {
        let mut allocator = lock(&self.allocator);
        while self.pages.layout().reserves_pages && allocator.available() < pages {
            allocator.add(self.pages.grow()?);
        }
        Ok(())
    }

    /// Releases the GPU memory after the last referenced page.
    pub(super) fn shrink(&mut self) {
        let mut allocator = lock(&self.allocator);
        let last = allocator
            .ref_counts
            .iter()
            .rposition(|ref_counts| *ref_counts > 0);
        self.pages.shrink(last.map_or(0, |last| last + 1));
        allocator.truncate(self.pages.count());
    }

    /// Adds the already allocated `pages` to `lease`, and increments their reference counts.
    pub(super) fn share(&self, lease: &mut Lease, pages: &[u32]) {
        let mut allocator = lock(&self.allocator);
        for page in pages {
            allocator.ref_counts[*page as usize] += 1;
            lease.pages.push(*page);
        }
    }

    /// The number of unreferenced pages, including those in the prefix cache.
    pub(super) fn free(&self) -> usize {
        lock(&self.allocator).available()
    }

    /// Adds the full pages of a sequence to the prefix cache. The first `prompt` tokens are its
    /// prompt.
    pub(super) fn cache_prefix(&self, tokens: &[u32], prompt: usize, pages: &[u32]) {
        lock(&self.allocator)
            .prefixes
            .insert(full_pages(tokens), prompt, pages);
    }

    /// Like [`PagePool::cache_prefix`], with a partly filled last page, and the state after all `tokens`.
    pub(super) fn save_state(
        &self,
        tokens: &[u32],
        prompt: usize,
        pages: &[u32],
        state: &Arc<SequenceState>,
    ) {
        let prefixes = &mut lock(&self.allocator).prefixes;
        if let Some(last) = prefixes.insert(tokens, prompt, pages) {
            prefixes.insert_state(last, state, tokens.len() > prompt);
        }
    }

    /// Returns a reference to the pages that hold the longest cached prefix of `tokens`.
    pub(super) fn lease_cached_prefix(&self, tokens: &[u32]) -> Lease {
        let mut allocator = lock(&self.allocator);
        let found = allocator.prefixes.find(tokens);
        let mut lease = self.lease();
        lease.pages = allocator.reference(&found);
        lease
    }

    /// Returns the number of `tokens` that have cached pages, and their longest prefix with a saved state,
    /// if that has more than `least` tokens.
    pub(super) fn lease_saved_state(
        &self,
        tokens: &[u32],
        least: usize,
    ) -> (usize, Option<PrefixWithState<Lease>>) {
        let mut allocator = lock(&self.allocator);
        let found = allocator.prefixes.find(tokens);
        allocator.has_conversations |= found.last().is_some_and(|page| page.sampled);
        let prefix = allocator.prefixes.find_state(tokens, &found, least);
        let prefix = prefix.map(|prefix| {
            let mut pages = self.lease();
            pages.pages = allocator.reference(&prefix.pages);
            PrefixWithState {
                tokens: prefix.tokens,
                pages,
                state: prefix.state,
            }
        });
        (found.len() * PAGE, prefix)
    }

    pub(super) fn has_conversations(&self) -> bool {
        lock(&self.allocator).has_conversations
    }

    /// See [`PrefixCache::idle_states`].
    pub(super) fn idle_states(&self) -> usize {
        lock(&self.allocator).prefixes.idle_states()
    }

    /// See [`PrefixCache::evict_states`].
    pub(super) fn evict_states(&self, count: usize) {
        lock(&self.allocator).prefixes.evict_states(count);
    }

    /// Clears the prefix cache, and frees its unreferenced pages.
    pub(super) fn clear_prefix_cache(&self) {
        let mut allocator = lock(&self.allocator);
        allocator.prefixes = PrefixCache::default();
        let pages = mem::take(&mut allocator.reusable);
        allocator.free.extend(pages);
    }
}

impl Lease {
    pub(super) fn pages(&self) -> &[u32] {
        &self.pages
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut allocator = lock(&self.allocator);
        for page in self.pages.drain(..).rev() {
            allocator.ref_counts[page as usize] -= 1;
            if allocator.ref_counts[page as usize] > 0 {
                continue;
            }
            if allocator.prefixes.contains(page) {
                allocator.reusable.push_back(page);
            } else {
                allocator.free.push(page);
            }
        }
    }
}
