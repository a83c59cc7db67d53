//! Decides when a GPU starts the next pass before this one's tokens are read. That pass can have no
//! drafts, because the host derives them from those tokens.

use tina_model::Device;

use super::{Engine, rows::BatchRows};
use crate::scheduler::PassPlan;

/// With fewer draft tokens than one in this many rows, keeping the GPU busy gains more than drafts do.
const ROWS_PER_DRAFT: usize = 8;
/// Drafts come in bursts, so they are only given up after this many passes with few of them.
const QUIET_PASSES: usize = 8;

impl Engine {
    /// Counts the passes in a row for which the drafter has had little to offer.
    pub(super) fn note_drafts(&mut self, draft_tokens: usize, rows: usize) {
        if draft_tokens * ROWS_PER_DRAFT >= rows {
            self.quiet_passes = 0;
        } else {
            self.quiet_passes += 1;
        }
    }

    /// Whether the next pass will probably have the sequences of this one, with one token each.
    pub(super) fn can_run_ahead(&self, plan: &PassPlan) -> bool {
        let is_plain = |&(slot, _): &(usize, usize)| {
            let sequence = self.sequences[slot].as_ref();
            sequence.is_some_and(|sequence| sequence.draft_limit() > 0)
        };
        matches!(self.decoder.device(), Device::Cuda(_))
            && (self.drafter.is_none() || self.quiet_passes >= QUIET_PASSES)
            && plan.prompts.is_empty()
            && self.scheduler.waiting() == 0
            && self.scheduler.running() == plan.sequences.len()
            && plan.sequences.iter().all(is_plain)
    }

    pub(super) fn announce_next_pass(&mut self, batch: &BatchRows) {
        let slots = || batch.rows.iter().map(|row| row.slot);
        let extra_pages = |slot| self.cache.pages_for(slot, 2) - self.cache.pages_for(slot, 1);
        let pages = slots().map(extra_pages).sum();
        if pages > 0 && !self.has_spare_pages(pages) {
            return;
        }
        let sequences = slots().filter_map(|slot| self.sequences[slot].as_ref());
        let uniforms = sequences.map(|sequence| sequence.later_uniform()).collect();
        self.cache.expect_next_pass(uniforms);
    }
}
