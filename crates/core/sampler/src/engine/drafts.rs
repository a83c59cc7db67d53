//! The engine's side of [speculative decoding](crate::speculation): it adds drafts to the rows of a
//! pass as far as memory allows, and afterwards takes the rejected tokens out of the KV cache.

use std::sync::atomic::Ordering;

use tina_model::{Decoder, KvCache, SampleSpec};

use super::{Engine, EngineOptions, rows::BatchRows};
use crate::speculation::{DraftContext, DraftRequest, Drafter, Roofline, SampledTokens};

/// Draft tokens, each with the inputs for sampling the token after it.
pub(super) type Draft = Vec<(u32, SampleSpec)>;

/// A sequence before a pass gives it new tokens.
pub(super) struct SequenceBefore {
    slot: usize,
    tokens: usize,
    context: DraftContext,
}

/// Returns `None` if drafts are turned off, or if the cache can't take tokens back.
pub(super) fn new_drafter(
    decoder: &Decoder,
    options: &EngineOptions,
    cache: &KvCache,
) -> Option<Drafter> {
    let max_tokens = options.draft_tokens.min(cache.max_draft_tokens());
    if max_tokens == 0 {
        return None;
    }
    let ridge = match decoder.gpu_bytes() {
        Some(_) => Roofline::GPU_RIDGE,
        None => Roofline::CPU_RIDGE,
    };
    let roofline = options.roofline.clone();
    let roofline = roofline.unwrap_or_else(|| Roofline::measured(ridge));
    let mut drafter = Drafter::new(max_tokens, roofline);
    drafter.scope = options.draft_scope;
    Some(drafter)
}

impl Engine {
    /// Returns a draft for each row of a pass that also prefills `prompt_rows` tokens.
    pub(super) fn propose_drafts(&self, batch: &BatchRows, prompt_rows: usize) -> Vec<Draft> {
        let mut checked = vec![Vec::new(); batch.rows.len()];
        let Some(drafter) = &self.drafter else {
            return checked;
        };
        let mut requests = Vec::with_capacity(batch.rows.len());
        let mut drafting = Vec::with_capacity(batch.rows.len());
        for (index, row) in batch.rows.iter().enumerate() {
            if let Some(sequence) = &self.sequences[row.slot]
                && row.is_decoding
            {
                requests.push(DraftRequest {
                    context: sequence.draft_context(),
                    limit: sequence.draft_limit(),
                });
                drafting.push((index, sequence));
            }
        }

        let drafts = drafter.draft(&requests, prompt_rows + batch.tokens());
        for ((index, sequence), draft) in drafting.into_iter().zip(drafts) {
            if !draft.is_empty() {
                checked[index] = sequence.check_draft(&draft);
            }
        }
        checked
    }

    /// Appends the drafts to their rows, if there is memory for all of them.
    pub(super) fn add_drafts(&mut self, batch: &mut BatchRows, checked: Vec<Draft>) {
        let mut pages = 0;
        for &(slot, row) in &batch.sequences {
            if !checked[row].is_empty() {
                pages += self.cache.pages_for(slot, 1 + checked[row].len());
                pages -= self.cache.pages_for(slot, 1);
            }
        }
        if pages > 0 && !self.has_spare_pages(pages) {
            return;
        }

        for (row, draft) in batch.rows.iter_mut().zip(checked) {
            for (token, next_input) in draft {
                row.tokens.push(token);
                row.sampling_inputs.push(next_input);
            }
        }
    }

    pub(super) fn sequences_before(
        &self,
        slots: impl Iterator<Item = usize>,
    ) -> Vec<SequenceBefore> {
        if self.drafter.is_none() {
            return Vec::new();
        }
        slots
            .filter_map(|slot| self.sequence_before(slot))
            .collect()
    }

    fn sequence_before(&self, slot: usize) -> Option<SequenceBefore> {
        let sequence = self.sequences[slot].as_ref()?;
        Some(SequenceBefore {
            slot,
            tokens: sequence.tokens(),
            context: *sequence.draft_context(),
        })
    }

    /// Teaches the drafter the tokens that these sequences have got since.
    pub(super) fn learn_new_tokens(&mut self, before: &[SequenceBefore]) {
        let Some(drafter) = &mut self.drafter else {
            return;
        };
        let mut sampled = Vec::with_capacity(before.len());
        for before in before {
            let Some(sequence) = &self.sequences[before.slot] else {
                continue;
            };
            if before.tokens == 0 {
                drafter.learn_prompt(&sequence.request.prompt);
            }
            sampled.push(SampledTokens {
                context: before.context,
                tokens: &sequence.text().1[before.tokens..],
            });
        }
        drafter.learn(&sampled);
    }

    /// Removes the rejected draft tokens from the KV cache, and counts the accepted ones.
    pub(super) fn discard_rejected(&mut self, batch: &BatchRows) {
        let (mut drafted, mut accepted) = (0, 0);
        for &(slot, row) in &batch.sequences {
            let draft = batch.rows[row].draft().len();
            if draft == 0 {
                continue;
            }
            let Some(sequence) = &self.sequences[slot] else {
                continue;
            };
            // The newest token has no keys and values yet.
            let kept = sequence.request.prompt.len() + sequence.tokens() - 1;
            let rejected = self.cache.len(slot).saturating_sub(kept).min(draft);
            self.cache.discard_last(slot, rejected);
            drafted += draft as u64;
            accepted += (draft - rejected) as u64;
        }
        let gauges = &self.gauges;
        gauges.draft_tokens.fetch_add(drafted, Ordering::Relaxed);
        gauges
            .accepted_tokens
            .fetch_add(accepted, Ordering::Relaxed);
    }
}
