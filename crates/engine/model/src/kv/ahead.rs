//! The KV cache's part in a decode pass that a GPU starts early.

use std::mem;

use super::{KvCache, SlotPlan};

impl KvCache {
    /// Announces that the sequences of the next pass will probably go on with one token each, which is
    /// sampled with these random numbers. A GPU then queues that pass too. No result depends on this.
    pub fn expect_next_pass(&mut self, uniforms: Vec<f64>) {
        self.next_uniforms = uniforms;
    }

    /// Whether the GPU is already computing the next token of this sequence.
    pub fn is_queued(&self, slot: usize) -> bool {
        self.slots
            .get(slot)
            .is_some_and(|place| place.queued.is_some())
    }

    pub(crate) fn take_next_uniforms(&mut self) -> Vec<f64> {
        mem::take(&mut self.next_uniforms)
    }

    /// Gives each sequence of `plan` a place for one more token, without adding that token. Returns `None`
    /// if a sequence is full, or if that would take more memory.
    pub(crate) fn plan_ahead(&mut self, plan: &SlotPlan) -> Option<SlotPlan> {
        let runs: Vec<_> = plan
            .runs
            .iter()
            .map(|&(slot, first, count)| (slot, first + count, 1))
            .collect();
        let pages: usize = runs.iter().map(|(slot, ..)| self.pages_for(*slot, 1)).sum();
        let is_full = runs
            .iter()
            .any(|(_, position, _)| *position >= self.max_tokens);
        if is_full || pages > self.pool.free() {
            return None;
        }

        for (slot, ..) in &runs {
            self.slots[*slot].next_place(&mut self.pool).ok()?;
        }
        Some(SlotPlan {
            runs,
            ..SlotPlan::default()
        })
    }

    pub(crate) fn mark_queued(&mut self, plan: &SlotPlan) {
        for (row, &(slot, position, _)) in plan.runs.iter().enumerate() {
            self.slots[slot].queued = Some(QueuedRow { row, position });
        }
    }

    /// Returns the row of the queued pass that has each sequence of `plan` at its position.
    pub(crate) fn queued_rows<'a>(
        &'a self,
        plan: &'a SlotPlan,
    ) -> impl Iterator<Item = Option<usize>> + 'a {
        plan.runs.iter().map(|&(slot, position, _)| {
            let queued = self.slots[slot].queued?;
            (queued.position == position).then_some(queued.row)
        })
    }

    pub(crate) fn forget_queued_rows(&mut self) {
        for place in &mut self.slots {
            place.queued = None;
        }
    }
}

/// A sequence's place in the queued pass. A new sequence in the same slot has none.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedRow {
    row: usize,
    position: usize,
}
