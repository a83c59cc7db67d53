//! The continuous batching scheduler. It decides which samples run, which one is preempted when
//! memory runs out, what the next forward pass computes, and how many sequences run concurrently.
//!
//! The engine describes the KV cache ([`KvUsage`]) and carries out the decisions.

use std::{collections::VecDeque, sync::Arc};

use tina_model::PREFILL_ROWS;

use crate::request::Request;

/// The capacity of the waiting queue. Further samples are rejected.
const MAX_WAITING: usize = 16_384;
/// The minimum prefill chunk while sequences are decoding. At this size matmuls reach full
/// throughput, and the forward pass takes little longer than a large decoding step.
const MIN_PROMPT_ROWS: usize = 128;
/// The number of tokens to prefill per prompt and forward pass in low-latency mode, while other
/// sequences are decoding. It is small enough that they get several tokens per second even on a
/// CPU.
const LOW_LATENCY_ROWS: usize = 32;
/// The number of concurrent sequences grows while the KV cache uses less than this fraction of its
/// memory limit.
const GROW_BELOW: f64 = 0.6;
/// No sequence starts if the KV cache would then use more than this fraction of its memory limit.
/// Above this fraction, the number of concurrent sequences is reduced.
const SHRINK_ABOVE: f64 = 0.9;

/// One completion of a request.
#[derive(Clone, Debug)]
pub(crate) struct QueuedSample {
    pub(crate) request: Arc<Request>,
    /// The completion's number in its request.
    pub(crate) index: u32,
}

impl QueuedSample {
    /// Returns whether this sample is one of `indices` in request `id`. An empty list selects all.
    fn is_selected(&self, id: u64, indices: &[u32]) -> bool {
        self.request.id == id && (indices.is_empty() || indices.contains(&self.index))
    }
}

/// A sequence whose prompt is in the KV cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedSequence {
    pub(crate) slot: usize,
    /// How many tokens were sampled so far.
    pub(crate) sampled: usize,
    /// The number of tokens whose keys and values are not in the KV cache yet. This is 1 during
    /// decoding, and more after preemption.
    pub(crate) uncached: usize,
    /// The number of KV cache pages that the uncached tokens will need.
    pub(crate) pages: usize,
}

/// The memory that the KV cache takes.
#[derive(Clone, Debug, Default)]
pub(crate) struct KvUsage {
    /// The current size of the KV cache in bytes.
    pub(crate) held: usize,
    pub(crate) page: usize,
    pub(crate) sequences: Vec<CachedSequence>,
}

impl KvUsage {
    /// Returns the size of the KV cache after the next forward pass, in bytes.
    pub(crate) fn after_next_pass(&self) -> usize {
        let pages: usize = self.sequences.iter().map(|sequence| sequence.pages).sum();
        self.held + pages * self.page
    }
}

/// The work that one forward pass does.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PassPlan {
    /// The prompts to prefill, as pairs of the index in the pending queue and the number of tokens.
    pub(crate) prompts: Vec<(usize, usize)>,
    /// The sequences to compute, as pairs of the batch slot and the number of tokens.
    pub(crate) sequences: Vec<(usize, usize)>,
}

/// The request doesn't fit into the waiting queue.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the sampling queue is full: {waiting} samples are waiting, and the limit is {MAX_WAITING}"
)]
pub struct QueueFull {
    waiting: usize,
}

/// What the scheduler optimises when it sizes prefill chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SchedulingMode {
    Throughput,
    LowLatency,
}

/// Decides which samples run, and what the next pass computes.
#[derive(Debug)]
pub(crate) struct BatchScheduler {
    /// The completions that are waiting to run, in order of arrival.
    waiting: VecDeque<QueuedSample>,
    /// The sample in each slot of the KV cache.
    running: Vec<Option<QueuedSample>>,
    pub(crate) limit: SlotLimit,
    mode: SchedulingMode,
}

impl BatchScheduler {
    pub(crate) fn new(limit: SlotLimit, mode: SchedulingMode) -> Self {
        Self {
            waiting: VecDeque::new(),
            running: vec![None; limit.max_slots],
            limit,
            mode,
        }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn running(&self) -> usize {
        self.running.iter().flatten().count()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.running() == 0
    }

    pub(crate) fn slots(&self) -> &[Option<QueuedSample>] {
        &self.running
    }

    /// All samples, waiting and running.
    pub(crate) fn samples(&self) -> impl Iterator<Item = &QueuedSample> {
        self.waiting.iter().chain(self.running.iter().flatten())
    }

    pub(crate) fn has_request(&self, id: u64) -> bool {
        self.samples().any(|sample| sample.request.id == id)
    }

    /// Adds completions of a request to the queue.
    pub(crate) fn add(&mut self, request: &Arc<Request>, indices: &[u32]) -> Result<(), QueueFull> {
        let waiting = self.waiting.len();
        if waiting + indices.len() > MAX_WAITING {
            return Err(QueueFull { waiting });
        }
        for &index in indices {
            self.waiting.push_back(QueuedSample {
                request: Arc::clone(request),
                index,
            });
        }
        Ok(())
    }

    /// Removes completions of a request, or all of them if `indices` is empty. Returns the slots
    /// that became free.
    pub(crate) fn cancel(&mut self, id: u64, indices: &[u32]) -> Vec<usize> {
        self.waiting
            .retain(|sample| !sample.is_selected(id, indices));
        let mut freed = Vec::new();
        for (slot, running) in self.running.iter_mut().enumerate() {
            if running
                .as_ref()
                .is_some_and(|sample| sample.is_selected(id, indices))
            {
                *running = None;
                freed.push(slot);
            }
        }
        freed
    }

    /// Frees the slot of a completion that has ended.
    pub(crate) fn finish(&mut self, slot: usize) {
        self.running[slot] = None;
    }

    /// Moves the longest-waiting completions into free batch slots, starting with the lowest slot
    /// index.
    pub(crate) fn fill_slots(&mut self) {
        let free = self.limit.slots.saturating_sub(self.running());
        let slots = self.running.iter_mut().filter(|slot| slot.is_none());
        for (slot, sample) in slots.zip(self.waiting.drain(..free.min(self.waiting.len()))) {
            *slot = Some(sample);
        }
    }

    /// Chooses a sequence for preemption if the next forward pass doesn't fit in memory. It picks
    /// the one with the fewest sampled tokens, which is the cheapest to recompute. The sequence
    /// keeps its slot and its tokens. The last sequence is never preempted.
    pub(crate) fn preempt(&self, kv: &KvUsage) -> Option<usize> {
        if kv.sequences.len() < 2 || !self.limit.is_exceeded(kv.after_next_pass()) {
            return None;
        }
        let fewest = kv.sequences.iter().min_by_key(|s| (s.sampled, s.slot));
        fewest.map(|sequence| sequence.slot)
    }

    /// Returns whether there is enough memory to start a sequence that needs `pages` new KV cache
    /// pages, or to resume one after preemption.
    pub(crate) fn may_start(&self, kv: &KvUsage, pages: usize) -> bool {
        self.limit.admits(kv.after_next_pass() + pages * kv.page)
    }

    /// Plans the next forward pass with chunked prefill. Every decoding sequence gets one token,
    /// and one prefill chunk is divided among the preempted sequences and the prompts. `prompts`
    /// holds the number of tokens that each prompt has left to prefill.
    ///
    /// A larger chunk delays decoding but starts waiting samples sooner, so it grows with the
    /// fraction of running samples that wait for prefill. In low-latency mode it grows with the
    /// number of prompts instead.
    pub(crate) fn schedule(&self, sequences: &[CachedSequence], prompts: &[usize]) -> PassPlan {
        let (decoding, recomputing): (Vec<&CachedSequence>, Vec<_>) =
            sequences.iter().partition(|s| s.uncached == 1);
        let mut chunk = match self.mode {
            SchedulingMode::LowLatency => low_latency_rows(decoding.len(), prompts),
            SchedulingMode::Throughput => {
                let running = self.running().max(1);
                let waiting = running.saturating_sub(decoding.len());
                (PREFILL_ROWS * waiting / running).max(MIN_PROMPT_ROWS)
            }
        };

        let mut batch = PassPlan::default();
        for sequence in recomputing {
            let rows = sequence.uncached.min(chunk);
            chunk -= rows;
            if rows > 0 {
                batch.sequences.push((sequence.slot, rows));
            }
        }

        // Decoding sequences come last, because a GPU uses a different attention kernel for the
        // single tokens at the end of a batch.
        for sequence in decoding {
            batch.sequences.push((sequence.slot, 1));
        }

        batch.prompts = match self.mode {
            SchedulingMode::LowLatency => share_rows(prompts, chunk),
            SchedulingMode::Throughput => first_come_first_served(prompts, chunk),
        };
        batch
    }

    /// Adjusts the number of concurrent sequences to the KV cache's memory use.
    pub(crate) fn adjust_slots(&mut self, held: usize, cached: usize) {
        self.limit.adjust(held, cached, self.waiting.len());
    }
}

/// Returns the prefill chunk size in low-latency mode. `decoding` is the number of decoding
/// sequences, and `prompts` holds the number of rows that each prompt still needs.
fn low_latency_rows(decoding: usize, prompts: &[usize]) -> usize {
    let open = prompts.iter().filter(|rows| **rows > 0).count();
    let least = if decoding > 0 {
        LOW_LATENCY_ROWS
    } else {
        MIN_PROMPT_ROWS
    };
    (open * LOW_LATENCY_ROWS).clamp(least, PREFILL_ROWS)
}

/// Divides a prefill chunk's token budget among the prompts in their order of arrival.
fn first_come_first_served(prompts: &[usize], mut chunk: usize) -> Vec<(usize, usize)> {
    let mut shares = Vec::new();
    for (index, &needed) in prompts.iter().enumerate() {
        let rows = needed.min(chunk);
        chunk -= rows;
        if rows > 0 {
            shares.push((index, rows));
        }
    }
    shares
}

/// Divides a prefill chunk equally among the prompts, and gives longer prompts what short ones
/// don't need. No prompt has to wait until another is fully prefilled.
fn share_rows(prompts: &[usize], mut chunk: usize) -> Vec<(usize, usize)> {
    let mut shares: Vec<(usize, usize)> = prompts.iter().copied().enumerate().collect();
    shares.retain(|(_, rows)| *rows > 0);
    shares.sort_by_key(|(_, rows)| *rows);
    let count = shares.len();
    for (at, (_, rows)) in shares.iter_mut().enumerate() {
        *rows = (*rows).min(chunk.div_ceil(count - at));
        chunk -= *rows;
    }
    shares.retain(|(_, rows)| *rows > 0);
    shares.sort_by_key(|(which, _)| *which);
    shares
}

/// Decides how many sequences run at a time. A sequence takes more memory with every token, so the
/// number of slots follows the memory in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotLimit {
    pub(crate) slots: usize,
    pub(crate) max_slots: usize,
    /// The KV cache limit in bytes. With `None` there is no limit, and the number of slots is
    /// fixed.
    pub(crate) kv_bytes: Option<usize>,
}

impl SlotLimit {
    /// Adjusts the number of concurrent sequences to the memory in use. `held` is the KV cache size
    /// in bytes, and `running` and `waiting` are the numbers of running and waiting sequences.
    fn adjust(&mut self, held: usize, running: usize, waiting: usize) {
        let Some(share) = self.share(held) else {
            return;
        };
        if share > SHRINK_ABOVE {
            self.slots = self.slots.min(running).max(1);
        } else if share < GROW_BELOW && running + waiting >= self.slots {
            let more = self.slots + (self.slots / 4).max(1);
            self.slots = more.min(self.max_slots).max(self.slots);
        }
    }

    /// Lowers the memory limit to what the device really has.
    pub(crate) fn lower_memory(&mut self, bytes: usize) {
        self.kv_bytes = Some(self.kv_bytes.map_or(bytes, |limit| limit.min(bytes)));
    }

    /// Returns whether a KV cache of size `bytes` leaves the running sequences room to grow.
    fn admits(&self, bytes: usize) -> bool {
        self.share(bytes).is_none_or(|share| share <= SHRINK_ABOVE)
    }

    fn is_exceeded(&self, bytes: usize) -> bool {
        self.share(bytes).is_some_and(|share| share > 1.0)
    }

    fn share(&self, bytes: usize) -> Option<f64> {
        let limit = self.kv_bytes?;
        Some(bytes as f64 / limit.max(1) as f64)
    }
}

#[cfg(test)]
mod tests;
