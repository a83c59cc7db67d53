//! The inputs that the running sequences contribute to a forward pass.

use std::collections::HashMap;

use tina_model::{Decoder, Device, KvCache, SampleSpec};

use crate::{scheduler::PassPlan, sequence::Sequence};

/// The input of one sequence, or of several that have the same tokens.
pub(super) struct BatchRow {
    pub(super) slot: usize,
    /// Whether the sequence has a single uncached token, rather than several after preemption.
    pub(super) is_decoding: bool,
    /// The uncached tokens, followed by the draft tokens.
    pub(super) tokens: Vec<u32>,
    /// How to sample after the last uncached token, and after each draft token.
    pub(super) sampling_inputs: Vec<SampleSpec>,
}

impl BatchRow {
    pub(super) fn draft(&self) -> &[u32] {
        &self.tokens[self.tokens.len() + 1 - self.sampling_inputs.len()..]
    }
}

pub(super) struct BatchRows {
    pub(super) rows: Vec<BatchRow>,
    /// The slot of each sequence of the batch, and its index in `rows`.
    pub(super) sequences: Vec<(usize, usize)>,
}

impl BatchRows {
    /// Assigns a row to each sequence. On a CPU,
    /// decoding sequences with identical tokens share a row. This saves work, because
    /// completions of one prompt often start the same way and then have the same next-token
    /// distribution.
    pub(super) fn new(
        plan: &PassPlan,
        sequences: &[Option<Sequence>],
        cache: &KvCache,
        decoder: &Decoder,
    ) -> Self {
        let mut batch = Self {
            rows: Vec::with_capacity(plan.sequences.len()),
            sequences: Vec::with_capacity(plan.sequences.len()),
        };
        let mut row_by_text = HashMap::new();
        let can_share = matches!(decoder.device(), Device::Cpu);

        for &(slot, count) in &plan.sequences {
            let Some(sequence) = &sequences[slot] else {
                continue;
            };

            let uncached = sequence.uncached(cache.len(slot));
            let is_decoding = uncached.len() == 1;
            let mut row = batch.rows.len();
            if can_share && is_decoding && cache.is_current(slot) {
                row = *row_by_text.entry(sequence.text()).or_insert(row);
            }

            if row == batch.rows.len() {
                batch.rows.push(BatchRow {
                    slot,
                    is_decoding,
                    tokens: uncached[..count.min(uncached.len())].to_vec(),
                    sampling_inputs: vec![sequence.sampling_input()],
                });
            }
            batch.sequences.push((slot, row));
        }
        batch
    }

    /// The number of tokens that the pass computes for these rows.
    pub(super) fn tokens(&self) -> usize {
        self.rows.iter().map(|row| row.tokens.len()).sum()
    }
}
