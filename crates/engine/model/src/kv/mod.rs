//! The paged KV cache of a sampling engine. It holds prefilled prompts, and one slot for each
//! running sequence.
//!
//! Keys and values are stored in pages of 16 tokens, which vLLM calls blocks. Their memory is a
//! backend's [`KvStorage`]. All
//! completions of a group share the pages of their prompt, whose partly filled last page is copied
//! on write (PagedAttention, arXiv 2309.06180). Prompts with a common prefix share its pages.
//! Memory grows with the number of tokens, and free pages are reused.
//!
//! The pages of a finished sequence are free, but keep their content until they are evicted. A
//! prompt with the same prefix, such as the next turn of a conversation, reuses them (automatic
//! prefix caching in vLLM).
//!
//! - `prompts`: prompts during chunked prefill
//! - `ahead`: the pass that a GPU starts early
//! - `pool`: the page allocator, with reference counts and LRU eviction
//! - `state`: the states of recurrent layers, which have no keys and values
//! - `prefix`: the prefix cache, which finds pages by a hash of their tokens
//! - `saved_states`: the recurrent states that go into the prefix cache

mod ahead;
mod pool;
mod prefix;
mod prompts;
mod saved_states;
mod state;
#[cfg(test)]
mod tests;

use std::{any::Any, sync::Arc, sync::OnceLock};

use self::pool::{Lease, PagePool};
pub use self::prompts::{PendingPrefill, shared_prefix_len};
pub(crate) use self::state::PassStates;
use self::state::SequenceState;
use crate::{
    backend::{DeviceData, KvLayout, KvStorage, downcast_mut, downcast_ref},
    kernels::attention::{PAGE, PageWrites, Span},
    packed_rows::prefix_hashes,
};
use tina_model_files::{ModelError, Result};

/// The keys and values of a prompt. All completions of its group share them, and so do clones.
#[derive(Clone, Debug)]
pub struct PromptKv {
    tokens: Arc<[u32]>,
    /// The prompt's pages in the cache that computed it.
    pages: Arc<Lease>,
    /// The recurrent state after the prefilled tokens, if the model has recurrent layers.
    state: Option<Arc<SequenceState>>,
    /// The logits of the last token, `[vocab]`, once prefill has finished.
    last: Option<Arc<DeviceData>>,
    /// Whether training will reuse the prompt's activations. See [`PendingPrefill::for_training`].
    for_training: bool,
}

impl PromptKv {
    /// The number of tokens in the prompt.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// The logits from which the first token of each completion is sampled.
    pub(crate) fn last_logits(&self) -> Option<&DeviceData> {
        self.last.as_deref()
    }

    /// Whether the prompt has no tokens. The result is always false, because empty prompts are
    /// rejected.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }
}

/// A paged KV cache, with one slot for each running sequence.
#[derive(Debug)]
pub struct KvCache {
    layout: KvLayout,
    max_tokens: usize,
    slots: Vec<Slot>,
    pool: PagePool,
    /// Every sequence's state holds a clone of this, so its reference count gives their number.
    live_states: Arc<()>,
    /// See [`KvCache::expect_next_pass`].
    next_uniforms: Vec<f64>,
    /// See [`KvCache::expect_conversations`].
    expects_conversations: bool,
}

#[derive(Debug, Default)]
struct Slot {
    /// The pages in `table` that aren't shared with other sequences. They are dropped before the
    /// prompt's pages and so are evicted first, because they are useless without the prompt.
    own: Option<Lease>,
    prompt: Option<PromptKv>,
    state: Option<Arc<SequenceState>>,
    /// The number of tokens after the prompt.
    decoded: usize,
    /// The page table (vLLM's block table), indexed by position / [`PAGE`]. It starts with the
    /// prompt's pages.
    table: Vec<u32>,
    /// Whether the adapter has changed since some of the keys and values were computed.
    outdated: bool,
    /// The hash of the sequence's tokens so far. It is `None` unless training can reuse the
    /// sequence's activations, which requires that the adapter hasn't changed.
    prefix_hash: Option<u64>,
    /// The value of `prefix_hash` after each token of the last pass.
    pass_hashes: Vec<Option<u64>>,
    queued: Option<ahead::QueuedRow>,
}

impl Slot {
    fn len(&self) -> usize {
        self.prompt.as_ref().map_or(0, PromptKv::len) + self.decoded
    }
}

/// The decoding sequences of a pass, and where their new tokens go in the KV cache.
#[derive(Default)]
pub(crate) struct SlotPlan {
    /// For each decoding sequence: its KV cache slot, the position of its first new token, and its
    /// number of new tokens. Entries are in the order of the pass's rows.
    runs: Vec<(usize, usize, usize)>,
    /// The position of each new token.
    pub(crate) positions: Vec<u32>,
    /// For each new token, the hash of the token prefix that ends with it, or `None` if training
    /// can't reuse its activations.
    pub(crate) keys: Vec<Option<u64>>,
    /// On a CPU, the first layer finds the pages that all rows of the pass are written to.
    pub(crate) writes: OnceLock<PageWrites>,
}

impl KvCache {
    pub(crate) fn new(
        storage: Box<dyn KvStorage>,
        slots: usize,
        max_tokens: usize,
    ) -> Result<Self> {
        if slots == 0 || max_tokens == 0 {
            return Err(ModelError::OutOfRange(format!(
                "a KV cache with {slots} slots of {max_tokens} tokens can't hold a sequence"
            )));
        }
        Ok(Self {
            layout: storage.layout(),
            max_tokens,
            slots: (0..slots).map(|_| Slot::default()).collect(),
            pool: PagePool::new(storage),
            live_states: Arc::default(),
            next_uniforms: Vec::new(),
            expects_conversations: false,
        })
    }

    /// The number of sequences that the cache can hold.
    pub fn slots(&self) -> usize {
        self.slots.len()
    }

    /// The number of bytes that are allocated for keys and values. The allocation grows with the
    /// number of tokens in use at the same time, in steps of about 16 MiB on a CPU and 1/64 of the
    /// device's memory on a GPU.
    pub fn bytes(&self) -> usize {
        self.pool.bytes() + self.state_bytes()
    }

    /// Returns the bytes that prompts and running sequences currently use, and the bytes of one
    /// page ([`PAGE`] tokens in all layers).
    pub fn pages_held(&self) -> (usize, usize) {
        let count = self.pool.pages.count();
        let page = self.pool.bytes().checked_div(count).unwrap_or_default();
        let held = (count - self.pool.free()) * page;
        (held + self.state_bytes() - self.idle_state_bytes(), page)
    }

    /// Lets the cache grow to `bytes` to keep cached prefixes instead of evicting them. The setting
    /// takes effect once a prompt has reused an earlier completion, as in a multi-turn
    /// conversation. Until then the cache grows only for running sequences.
    pub fn grow_for_conversations(&mut self, bytes: usize) {
        self.pool.conversation_bytes = bytes;
    }

    /// Makes sure that `pages` pages are available on a GPU, so that the next pass doesn't run out
    /// of memory.
    ///
    /// # Errors
    /// Fails if the GPU is out of memory. The cache's content is then unchanged.
    pub fn reserve(&mut self, pages: usize) -> Result<()> {
        if !self.has_states() {
            return self.pool.reserve(pages);
        }
        // With recurrent layers, some of the requested memory is for recurrent states, which are
        // allocated outside the KV pages. So only check that enough memory is free, without
        // allocating pages.
        let missing = pages.saturating_sub(self.pool.free());
        if missing == 0 {
            return Ok(());
        }
        let bytes = missing * self.layout.page_bytes.max(1);
        self.pool.pages.check_room(bytes).or_else(|_| {
            self.pool.evict_states(0);
            self.pool.pages.check_room(bytes)
        })
    }

    /// Releases GPU memory that no running sequence needs, for example so that training can use it.
    /// Cached prefixes in that memory are lost.
    pub fn shrink(&mut self) {
        self.pool.evict_states(0);
        self.pool.shrink();
    }

    /// The number of new pages that `slot` needs for `tokens` more tokens. This includes the
    /// copy-on-write of its prompt's last page and recurrent state.
    pub fn pages_for(&self, slot: usize, tokens: usize) -> usize {
        if tokens == 0 {
            return 0;
        }
        let Some(place) = self.slots.get(slot) else {
            return 0;
        };
        let own = place.own.as_ref().map_or(&[][..], Lease::pages);
        let is_there = |index: &usize| place.table.get(*index).is_some_and(|p| own.contains(p));
        let pages = place.len() / PAGE..=(place.len() + tokens - 1) / PAGE;
        let shared = |state: &Arc<SequenceState>| Arc::strong_count(state) > 1;
        let copied = if place.state.as_ref().is_some_and(shared) {
            self.state_pages()
        } else {
            0
        };
        copied + pages.filter(|index| !is_there(index)).count()
    }

    /// The number of tokens of the sequence in `slot`, including its prompt.
    pub fn len(&self, slot: usize) -> usize {
        self.slots.get(slot).map_or(0, Slot::len)
    }

    pub fn is_empty(&self, slot: usize) -> bool {
        self.len(slot) == 0
    }

    /// Rejects a prompt that exceeds the cache's maximum sequence length.
    pub(crate) fn check_prompt(&self, tokens: usize) -> Result<()> {
        if tokens > self.max_tokens {
            return Err(ModelError::OutOfRange(format!(
                "a prompt of {tokens} tokens exceeds the KV cache's limit of {} tokens per sequence",
                self.max_tokens
            )));
        }
        Ok(())
    }

    /// Starts a completion of `prompt` in `slot`.
    ///
    /// # Errors
    /// Fails if there is no such slot, it is in use, the prompt doesn't fit, or another cache
    /// computed the prompt.
    pub fn attach(&mut self, slot: usize, prompt: &PromptKv) -> Result<()> {
        self.check_prompt(prompt.len())?;
        let place = self.slots.get_mut(slot).ok_or_else(|| no_slot(slot))?;
        if place.prompt.is_some() {
            return Err(ModelError::OutOfRange(format!(
                "KV cache slot {slot} is in use"
            )));
        }
        if !self.pool.knows(&prompt.pages) {
            return Err(ModelError::OutOfRange(
                "the prompt was prefilled into another KV cache".into(),
            ));
        }
        let mut own = self.pool.lease();
        if !self.layout.shares_prompts {
            // These pages only count the memory of the sequence's copy of its prompt.
            for _ in prompt.pages.pages() {
                self.pool.take(&mut own)?;
            }
        }
        *place = Slot {
            prompt: Some(prompt.clone()),
            state: prompt.state.clone(),
            decoded: 0,
            table: prompt.pages.pages().to_vec(),
            own: Some(own),
            outdated: false,
            prefix_hash: (prompt.for_training)
                .then(|| prefix_hashes(0, &prompt.tokens).last())
                .flatten(),
            pass_hashes: Vec::new(),
            queued: None,
        };
        Ok(())
    }

    /// Whether all keys and values of the sequence in `slot` were computed with the current
    /// adapter.
    pub fn is_current(&self, slot: usize) -> bool {
        self.slots.get(slot).is_some_and(|place| !place.outdated)
    }

    /// Copies what the last pass has added to slot `from` to slot `to`, which must
    /// hold the same sequence without those tokens.
    ///
    /// # Errors
    /// Fails unless the cache is on a CPU, or if there is no such slot.
    pub fn copy_new_tokens(&mut self, from: usize, to: usize) -> Result<()> {
        let slots = self.slots.get_disjoint_mut([from, to]);
        let [source, target] = slots.map_err(|_| no_slot(from.max(to)))?;
        let first = source.len() - source.pass_hashes.len();
        debug_assert_eq!(target.len(), first, "the slots hold different sequences");
        for position in first..source.len() {
            let from = (source.table[position / PAGE], position % PAGE);
            let to = target.next_place(&mut self.pool)?;
            self.pool.pages.copy_position(from, to)?;
            target.decoded += 1;
        }
        target.state.clone_from(&source.state);
        target.prefix_hash = source.prefix_hash;
        target.pass_hashes.clone_from(&source.pass_hashes);
        Ok(())
    }

    /// Removes rejected draft tokens, which the last pass has added to `slot`. Their pages stay with
    /// the sequence. A recurrent state can only be rolled back over draft tokens and queued passes.
    pub fn discard_last(&mut self, slot: usize, tokens: usize) {
        debug_assert!(self.supports_prefix_caching());
        let Some(place) = self.slots.get_mut(slot) else {
            return;
        };
        let kept = place.pass_hashes.len().saturating_sub(tokens);
        place.decoded -= place.pass_hashes.len() - kept;
        place.pass_hashes.truncate(kept);
        place.prefix_hash = place.pass_hashes.last().copied().flatten();
    }

    /// Removes the sequence in `slot`, and frees the pages that no other sequence shares.
    pub fn release(&mut self, slot: usize) {
        if let Some(place) = self.slots.get_mut(slot) {
            *place = Slot::default();
        }
    }

    /// Empties a slot whose sequence has finished, and adds its pages to the prefix cache.
    /// `completion` has the tokens after the prompt; the last of them may have no keys and values
    /// yet.
    pub fn finish(&mut self, slot: usize, completion: &[u32]) {
        if let Some(place) = self.slots.get(slot)
            && let Some(prompt) = &place.prompt
            && !place.outdated
            && self.supports_prefix_caching()
        {
            let decoded = &completion[..place.decoded.min(completion.len())];
            let tokens = [&prompt.tokens[..], decoded].concat();
            self.pool.cache_prefix(&tokens, prompt.len(), &place.table);
            self.save_final_state(place, &tokens, prompt.len());
        }
        self.release(slot);
    }

    /// Invalidates the prefix cache, and must be called when the adapter changes. Running sequences
    /// keep their stale keys and values, but prompts must be prefilled again before they are
    /// attached.
    pub fn change_adapter(&mut self) {
        self.pool.clear_prefix_cache();
        for place in &mut self.slots {
            place.outdated = true;
            place.prefix_hash = None;
        }
    }

    /// Allocates KV cache positions for the new tokens of decoding sequences.
    pub(crate) fn plan(&mut self, slots: &[(usize, &[u32])]) -> Result<SlotPlan> {
        for (i, (slot, tokens)) in slots.iter().enumerate() {
            let place = self.slots.get(*slot).ok_or_else(|| no_slot(*slot))?;
            if place.prompt.is_none() {
                return Err(ModelError::OutOfRange(format!(
                    "KV cache slot {slot} holds no prompt"
                )));
            }
            let new = tokens.len();
            if new == 0 || new > self.max_tokens.saturating_sub(place.len()) {
                return Err(ModelError::OutOfRange(format!(
                    "can't add {new} tokens to KV cache slot {slot}, which holds {} of at most {}",
                    place.len(),
                    self.max_tokens
                )));
            }
            if slots[..i].iter().any(|(other, _)| other == slot) {
                return Err(ModelError::OutOfRange(format!(
                    "KV cache slot {slot} appears twice in one step"
                )));
            }
        }
        let run = |(slot, new): &(usize, &[u32])| (*slot, self.slots[*slot].len(), new.len());
        let runs: Vec<(usize, usize, usize)> = slots.iter().map(run).collect();
        let each = |&(slot, first, n): &(usize, usize, usize)| {
            (first..first + n).map(move |position| (slot, position as u32))
        };
        let (rows, positions): (Vec<usize>, Vec<u32>) = runs.iter().flat_map(each).unzip();
        for (i, slot) in rows.iter().enumerate() {
            let place = &mut self.slots[*slot];
            if let Err(error) = place.next_place(&mut self.pool) {
                rows[..i].iter().for_each(|s| self.slots[*s].decoded -= 1);
                return Err(error);
            }
            place.decoded += 1;
        }
        let mut keys = Vec::with_capacity(rows.len());
        for (slot, new) in slots {
            let place = &mut self.slots[*slot];
            place.pass_hashes = match place.prefix_hash {
                None => vec![None; new.len()],
                Some(before) => prefix_hashes(before, new).map(Some).collect(),
            };
            place.prefix_hash = place.pass_hashes.last().copied().flatten();
            keys.extend(&place.pass_hashes);
        }
        Ok(SlotPlan {
            runs,
            positions,
            keys,
            writes: OnceLock::new(),
        })
    }

    /// Removes the tokens that `plan` added, after their pass has failed.
    pub(crate) fn undo(&mut self, plan: &SlotPlan) {
        for (slot, _, n) in &plan.runs {
            self.slots[*slot].decoded -= n;
            self.slots[*slot].prefix_hash = None;
            self.slots[*slot].pass_hashes.clear();
        }
    }

    /// Returns the backend's own memory.
    pub(crate) fn storage<T: KvStorage>(&self) -> Result<&T> {
        let pages: &dyn Any = &*self.pool.pages;
        downcast_ref(pages)
    }

    /// Returns the backend's own memory, and the rows and page table of each prompt and decoding
    /// sequence in a pass. `window` is the sliding window in tokens.
    pub(crate) fn pages_of_pass<'a, T: KvStorage>(
        &'a mut self,
        prompts: &[(&'a PendingPrefill, usize)],
        plan: &SlotPlan,
        window: usize,
    ) -> Result<(&'a mut T, Vec<Span<'a>>)> {
        let pages: &mut dyn Any = &mut *self.pool.pages;
        let pages = downcast_mut(pages)?;
        Ok((pages, spans(&self.slots, prompts, plan, window)))
    }
}

impl Slot {
    /// Returns the page and offset for the sequence's next token. The call may allocate a new page,
    /// or copy the prompt's shared last page.
    fn next_place(&mut self, pool: &mut PagePool) -> Result<(u32, usize)> {
        let (index, lane) = (self.len() / PAGE, self.len() % PAGE);
        let own = self.own.get_or_insert_with(|| pool.lease());
        match self.table.get(index).copied() {
            None => self.table.push(pool.take(own)?),
            Some(shared) if !own.pages().contains(&shared) => {
                let copy = pool.take(own)?;
                pool.pages.copy(shared, copy);
                self.table[index] = copy;
            }
            Some(_) => {}
        }
        Ok((self.table[index], lane))
    }
}

/// Describes the rows and page table of each sequence in a pass, with prompts before decoding
/// sequences.
fn spans<'a>(
    slots: &'a [Slot],
    prompts: &[(&'a PendingPrefill, usize)],
    plan: &SlotPlan,
    window: usize,
) -> Vec<Span<'a>> {
    let of_prompts = prompts.iter().map(|(prompt, n)| (prompt.place(), *n));
    let of_slots =
        (plan.runs.iter()).map(|(slot, first, n)| ((&slots[*slot].table[..], *first), *n));
    let mut start = 0;
    let span = |((table, first), len): ((&'a [u32], usize), usize)| {
        start += len;
        Span {
            start: start - len,
            len,
            first,
            table,
            window,
        }
    };
    of_prompts.chain(of_slots).map(span).collect()
}

fn no_slot(slot: usize) -> ModelError {
    ModelError::OutOfRange(format!("the KV cache has no slot {slot}"))
}
