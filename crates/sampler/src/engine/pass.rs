//! One forward pass, which decodes a token for every running sequence and prefills a chunk of
//! prompts (chunked prefill).

use std::{collections::HashMap, sync::atomic::Ordering};

use tina_model::{Decoder, KvCache, ModelError, NextToken, PromptKv, SampleSpec, each_row};
use tina_proto::v1::PolicyVersion;

use super::{Engine, prompt_error, prompts::same_prompt};
use crate::{scheduler::PassPlan, sequence::Sequence, stop::TokenText};

/// A sequence that was just attached to its prefilled prompt, and needs its first token.
pub(super) struct StartedSequence {
    pub(super) slot: usize,
    pub(super) prompt: PromptKv,
}

/// The model's prediction for the sequence in one slot.
struct SlotPrediction<'a> {
    slot: usize,
    next: NextToken<'a>,
}

/// Samples the next token, in parallel, for each sequence whose earlier tokens are all in the KV
/// cache. Returns the number of sampled tokens.
fn extend<'a>(
    sequences: &mut [Option<Sequence>],
    cache: &KvCache,
    predictions: impl Iterator<Item = SlotPrediction<'a>>,
    version: &PolicyVersion,
    tokenizer: &dyn TokenText,
) -> u64 {
    let mut by_slot = vec![None; sequences.len()];
    for prediction in predictions {
        by_slot[prediction.slot] = Some(prediction.next);
    }
    let mut complete = Vec::new();
    for (slot, (sequence, next)) in sequences.iter_mut().zip(by_slot).enumerate() {
        if let Some(sequence) = sequence
            && let Some(next) = next
            && sequence.uncached(cache.len(slot)).is_empty()
        {
            complete.push((sequence, next));
        }
    }
    each_row(&mut complete, |(sequence, next), scratch| {
        sequence.extend(*next, version, tokenizer, scratch);
    });
    complete.len() as u64
}

/// The inputs that the running sequences contribute to a forward pass.
struct BatchRows<'a> {
    /// The slots to compute, each with its input tokens.
    slots: Vec<(usize, &'a [u32])>,
    /// Maps each sequence of the batch to its index in `slots`.
    row_of: Vec<usize>,
}

/// Assigns a batch row to each sequence. If the decoder can branch several sequences from one KV
/// cache, decoding sequences with identical tokens share a row. This saves work, because
/// completions of one prompt often start the same way and then have the same next-token
/// distribution.
fn assign_rows<'a>(
    batch: &PassPlan,
    sequences: &'a [Option<Sequence>],
    cache: &KvCache,
    decoder: &Decoder,
) -> BatchRows<'a> {
    let mut slots = Vec::new();
    let mut row_of = Vec::new();
    let mut row_by_text = HashMap::new();
    let can_share = decoder.supports_branches() && cache.supports_prefix_caching();
    for &(slot, rows) in &batch.sequences {
        let sequence = sequences[slot].as_ref();
        let uncached = sequence.map_or(&[][..], |s| s.uncached(cache.len(slot)));
        let shares = can_share && uncached.len() == 1 && cache.is_current(slot);
        let row = match sequence {
            Some(sequence) if shares => *row_by_text.entry(sequence.text()).or_insert(slots.len()),
            _ => slots.len(),
        };
        if row == slots.len() {
            slots.push((slot, &uncached[..rows.min(uncached.len())]));
        }
        row_of.push(row);
    }
    BatchRows { slots, row_of }
}

impl Engine {
    /// Runs the forward pass that the scheduler plans, and returns the number of sampled tokens.
    pub(super) fn pass(&mut self) -> u64 {
        let prompts = self.prompts.rows_to_compute(&mut self.cache);
        let batch = (self.scheduler).schedule(&self.kv_usage().sequences, &prompts);
        if batch == PassPlan::default() {
            return 0;
        }
        let tokens = match self.run(&batch) {
            Ok(tokens) => tokens,
            Err(error) if self.back_off(&error) => return 0,
            Err(error) if batch.prompts.is_empty() => {
                self.fail_sequences(batch.sequences.iter().map(|(slot, _)| *slot), &error);
                0
            }
            Err(_) => {
                self.run_prompts_alone(&batch);
                0
            }
        };
        for &(slot, _) in &batch.sequences {
            self.report(slot);
        }
        tokens
    }

    /// Runs the forward pass for a batch, and returns the number of sampled tokens. Fully prefilled
    /// prompts become available to their completions, and fully cached sequences get their next
    /// token. An error changes nothing.
    fn run(&mut self, batch: &PassPlan) -> Result<u64, ModelError> {
        let BatchRows { slots, row_of } =
            assign_rows(batch, &self.sequences, &self.cache, &self.decoder);
        let mut wanted = batch.prompts.iter().peekable();
        let mut prompts = Vec::with_capacity(batch.prompts.len());
        for (which, prompt) in self.prompts.pending.iter_mut().enumerate() {
            if let Some((_, rows)) = wanted.next_if(|(wanted, _)| *wanted == which) {
                prompts.push((&mut prompt.rows, *rows));
            }
        }
        let draws: Vec<SampleSpec> = slots
            .iter()
            .filter_map(|(slot, _)| self.sequences[*slot].as_ref())
            .map(Sequence::sampling_input)
            .collect();
        let next = self.decoder.next_tokens(
            &mut self.cache,
            &mut prompts,
            &slots,
            &draws,
            self.adapter.weights(),
            &mut self.logits,
        )?;
        let computed: usize = batch.prompts.iter().map(|(_, rows)| rows).sum();
        let counter = &self.gauges.prompt_tokens;
        counter.fetch_add(computed as u64, Ordering::Relaxed);
        let decoded: usize = slots.iter().map(|(_, tokens)| tokens.len()).sum();
        let rows = (computed + decoded) as u64;
        self.gauges.rows.fetch_add(rows, Ordering::Relaxed);

        // The last prompt is removed first, so that the others keep their indices.
        for (which, _) in batch.prompts.iter().rev() {
            if self.prompts.pending[*which].rows.remaining() == 0 {
                self.prompts.finish(*which)?;
            }
        }
        let all = || batch.sequences.iter().map(|(slot, _)| *slot);
        for (slot, row) in all().zip(&row_of) {
            if slots[*row].0 != slot {
                self.cache.copy_last(slots[*row].0, slot)?;
            }
        }
        let predictions = all().zip(&row_of).map(|(slot, row)| SlotPrediction {
            slot,
            next: next[*row],
        });
        let version = self.adapter.version();
        let tokenizer = &*self.options.tokenizer;
        let sequences = &mut self.sequences;
        Ok(extend(
            sequences,
            &self.cache,
            predictions,
            version,
            tokenizer,
        ))
    }

    /// Samples the first token of each newly started sequence from its prefilled prompt. Returns
    /// the number of tokens sampled.
    pub(super) fn first_tokens(&mut self, started: &[StartedSequence]) -> u64 {
        if started.is_empty() {
            return 0;
        }
        let slots = || started.iter().map(|sequence| sequence.slot);
        let mut inputs = Vec::with_capacity(started.len());
        for StartedSequence { slot, prompt } in started {
            if let Some(sequence) = &self.sequences[*slot] {
                inputs.push((prompt, sequence.sampling_input()));
            }
        }
        let tokens = match self.decoder.first_tokens(&inputs) {
            Ok(first) => {
                let predictions = slots()
                    .zip(first)
                    .map(|(slot, next)| SlotPrediction { slot, next });
                let version = self.adapter.version();
                let tokenizer = &*self.options.tokenizer;
                extend(
                    &mut self.sequences,
                    &self.cache,
                    predictions,
                    version,
                    tokenizer,
                )
            }
            Err(error) if self.back_off(&error) => return 0,
            Err(error) => {
                self.fail_sequences(slots(), &error);
                0
            }
        };
        for slot in slots() {
            self.report(slot);
        }
        tokens
    }

    fn fail_sequences(&mut self, slots: impl Iterator<Item = usize>, error: &ModelError) {
        for slot in slots {
            if let Some(sequence) = &mut self.sequences[slot] {
                sequence.fail(format!("decoding: {error}"));
            }
        }
    }

    /// Retries each prompt separately after a forward pass has failed, so that only the samples of
    /// the bad prompt fail. Running sequences continue in the next step.
    fn run_prompts_alone(&mut self, batch: &PassPlan) {
        for &(which, rows) in batch.prompts.iter().rev() {
            let alone = PassPlan {
                prompts: vec![(which, rows)],
                sequences: Vec::new(),
            };
            let Err(error) = self.run(&alone) else {
                continue;
            };
            let request = self.prompts.pending.remove(which).request;
            for slot in 0..self.sequences.len() {
                let sample = self.scheduler.slots()[slot].as_ref();
                let affected = sample.is_some_and(|s| same_prompt(&s.request, &request));
                if affected && self.waits_for_prompt(slot) {
                    let message = prompt_error(&request, &error);
                    self.fail_sample(slot, message);
                }
            }
        }
    }
}
