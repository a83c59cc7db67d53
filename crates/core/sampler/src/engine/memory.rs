//! Keeps the paged KV cache within its memory limit, by admission control and preemption.
//!
//! The limit is estimated when the model is loaded, and other processes may have taken memory
//! since. If the GPU runs out of memory, the limit drops to the current cache size. It rises again
//! when memory becomes free.

use std::sync::atomic::Ordering;

use tina_model::{ModelError, kernels::attention::PAGE};
use tracing::warn;

use super::{CONVERSATION_SHARE, Engine, prompts::PromptCache};
use crate::scheduler::{CachedSequence, KvUsage};

/// The number of steps between attempts to grow the cache after running out of memory. On some
/// drivers, querying free memory takes as long as a step.
const STEPS_BETWEEN_ATTEMPTS: u64 = 32;
/// The number of failed allocations without a sampled token in between, after which the samples
/// fail. By then the engine runs a single sequence.
const MAX_SHORTAGES: u32 = 8;

impl Engine {
    pub(super) fn kv_usage(&self) -> KvUsage {
        let (held, page) = self.cache.pages_held();
        let slots = 0..self.sequences.len();
        KvUsage {
            held,
            page,
            sequences: slots
                .filter_map(|slot| self.cached_sequence(slot))
                .collect(),
        }
    }

    /// The sequence in `slot`, if its prompt is in the cache.
    pub(super) fn cached_sequence(&self, slot: usize) -> Option<CachedSequence> {
        let sequence = self.sequences[slot].as_ref()?;
        if self.cache.is_empty(slot) {
            return None;
        }
        // A sequence that has just started gets its first token before the next pass.
        let uncached = sequence.uncached(self.cache.len(slot)).len().max(1);
        Some(CachedSequence {
            slot,
            sampled: sequence.tokens(),
            uncached,
            pages: self.cache.pages_for(slot, uncached),
        })
    }

    /// Allocates memory for more KV cache pages. If the device is out of memory, lowers the KV
    /// cache limit and returns false.
    fn reserve(&mut self, pages: usize) -> bool {
        match self.cache.reserve(pages) {
            Err(error) if error.is_out_of_memory() && self.cache.bytes() > 0 => {
                let bytes = self.cache.bytes();
                let limit = &mut self.scheduler.limit;
                if limit.kv_bytes.is_none_or(|limit| bytes < limit) {
                    warn!(
                        bytes,
                        "the GPU is out of memory for the KV cache; fewer sequences will run concurrently"
                    );
                }
                limit.lower_memory(bytes);
                self.gauges.kv_limit.store(bytes as u64, Ordering::Relaxed);
                false
            }
            // Errors other than out-of-memory are ignored here, because the next forward pass
            // reports them.
            _ => true,
        }
    }

    /// Recovers from an allocation that has failed, wherever in a step that was. Every sequence is
    /// preempted and the cache's memory is returned to the device, so that the buffers of a pass
    /// fit. Sampling then goes on with half as large a KV cache, and gives the same tokens.
    ///
    /// Returns false if `error` has another cause, or if this has been tried too often in vain.
    pub(super) fn back_off(&mut self, error: &ModelError) -> bool {
        if !error.is_out_of_memory() || self.shortages >= MAX_SHORTAGES {
            return false;
        }
        self.shortages += 1;
        let (held, page) = self.cache.pages_held();
        let bytes = (held / 2).max(page).max(1);
        warn!(
            bytes,
            "the GPU is out of memory; fewer sequences will run concurrently"
        );
        self.prompts = PromptCache::default();
        for slot in 0..self.sequences.len() {
            self.cache.release(slot);
            // A sequence without a token can't be recomputed, so it starts again.
            self.sequences[slot].take_if(|sequence| sequence.tokens() == 0);
        }
        self.cache.shrink();
        self.scheduler.limit.lower_memory(bytes);
        let limit = self.scheduler.limit.kv_bytes.unwrap_or_default();
        self.gauges.kv_limit.store(limit as u64, Ordering::Relaxed);
        true
    }

    /// Periodically tries to raise the KV cache limit again after an out-of-memory error has
    /// lowered it. Call this method once per engine step.
    pub(super) fn recover_from_shortage(&mut self) {
        self.steps += 1;
        if !self.steps.is_multiple_of(STEPS_BETWEEN_ATTEMPTS) {
            return;
        }
        let max = self.options.kv_bytes;
        self.cache
            .grow_for_conversations(max.unwrap_or_default() / CONVERSATION_SHARE);
        let Some(limit) = self.scheduler.limit.kv_bytes else {
            return;
        };
        if Some(limit) == max {
            return;
        }
        let samples = self.scheduler.running() + self.scheduler.waiting();
        let kv = self.kv_usage();
        if kv.sequences.len() == samples {
            return;
        }
        let higher = (limit + limit / 4).min(max.unwrap_or(usize::MAX));
        let pages = higher.saturating_sub(kv.held).div_ceil(kv.page.max(1));
        let found = match self.cache.reserve(pages) {
            Ok(()) => higher,
            Err(_) => self.cache.bytes().clamp(limit, higher),
        };
        self.scheduler.limit.kv_bytes = Some(found);
        self.gauges.kv_limit.store(found as u64, Ordering::Relaxed);
    }

    /// Returns whether the sample in `slot` may start, or resume after preemption. That requires
    /// enough memory, unless nothing else is running.
    pub(super) fn may_start(&mut self, slot: usize, kv: &mut KvUsage) -> bool {
        let Some(sample) = &self.scheduler.slots()[slot] else {
            return false;
        };
        if kv.sequences.is_empty() && self.prompts.pending.is_empty() {
            return true;
        }
        let state = self.cache.state_pages();
        let prompt = if self.prompts.has(&sample.request) {
            0
        } else {
            sample.request.prompt.len().div_ceil(PAGE) + state
        };
        let sampled = self.sequences[slot].as_ref().map_or(0, |s| s.tokens());
        // The sample also copies the prompt's last page and its recurrent state.
        let pages = prompt + sampled.div_ceil(PAGE) + 1 + state;
        // Prompts that were queued since `kv` was measured have allocated pages.
        let (held, page) = self.cache.pages_held();
        kv.held = held;
        kv.page = page;
        let next: usize = kv.sequences.iter().map(|sequence| sequence.pages).sum();
        self.scheduler.may_start(kv, pages) && self.reserve(next + pages)
    }

    /// Whether the next pass can take `pages` more pages without pushing a sequence out.
    pub(super) fn has_spare_pages(&mut self, pages: usize) -> bool {
        let kv = self.kv_usage();
        let next: usize = kv.sequences.iter().map(|sequence| sequence.pages).sum();
        self.scheduler.may_start(&kv, pages) && self.cache.reserve(next + pages).is_ok()
    }

    /// Drops the saved recurrent states that don't fit beside a pass in which this many `prompts` may each
    /// need a new one.
    pub(super) fn evict_states(&mut self, kv: &KvUsage, prompts: usize) {
        // Free pages count too, because a state can't use their memory.
        let allocated = self.cache.bytes() - self.cache.idle_state_bytes();
        let growth = kv.after_next_pass() - kv.held + prompts * self.cache.state_pages() * kv.page;
        let needed = allocated + growth;
        let room = |limit: usize| limit.saturating_sub(needed).min(limit / CONVERSATION_SHARE);
        self.cache
            .evict_states(self.scheduler.limit.kv_bytes.map(room));
    }

    /// Preempts sequences until the next pass fits into memory.
    pub(super) fn preempt(&mut self) {
        let mut kv = self.kv_usage();
        self.reserve(kv.sequences.iter().map(|sequence| sequence.pages).sum());
        while let Some(slot) = self.scheduler.preempt(&kv) {
            self.cache.release(slot);
            kv = self.kv_usage();
        }
    }
}
