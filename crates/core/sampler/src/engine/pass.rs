//! One forward pass, which decodes at least one token for every running sequence and prefills a chunk of
//! prompts (chunked prefill).

use std::{
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use tina_model::{KvCache, ModelError, NextToken, PromptKv, SamplingScratch, each_row};
use tina_proto::v1::PolicyVersion;

use super::{Engine, prompts::same_prompt, rows::BatchRows};
use crate::{SampleError, scheduler::PassPlan, sequence::Sequence, stop::TokenText};

/// A sequence that was just attached to its prefilled prompt, and needs its first token.
pub(super) struct StartedSequence {
    pub(super) slot: usize,
    pub(super) prompt: PromptKv,
}

/// The model's predictions for the sequence in one slot.
#[derive(Clone, Copy)]
struct SlotPrediction<'a> {
    slot: usize,
    draft: &'a [u32],
    /// The prediction after the sequence's last token, and after each draft token.
    next: &'a [NextToken<'a>],
}

impl SlotPrediction<'_> {
    /// Appends the next token and the accepted part of the draft, and returns how many that were.
    fn append_to(
        &self,
        sequence: &mut Sequence,
        version: &PolicyVersion,
        tokenizer: &dyn TokenText,
        scratch: &mut SamplingScratch,
    ) -> u64 {
        let mut sampled = 0;
        for (position, next) in self.next.iter().enumerate() {
            sequence.extend(*next, version, tokenizer, scratch);
            sampled += 1;
            // The next prediction is valid only if it follows the token that was really sampled.
            if sequence.has_ended() || sequence.text().1.last() != self.draft.get(position) {
                break;
            }
        }
        sampled
    }
}

/// Samples the next tokens for each sequence whose earlier tokens are all in the KV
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
        by_slot[prediction.slot] = Some(prediction);
    }

    let mut tokens = 0;
    let mut scratch = SamplingScratch::default();
    let mut for_pool = Vec::new();
    for (sequence, prediction) in sequences.iter_mut().zip(by_slot) {
        if let Some(sequence) = sequence
            && let Some(prediction) = prediction
            && sequence.uncached(cache.len(prediction.slot)).is_empty()
        {
            // Appending a token that a GPU has sampled takes less time than waking a thread.
            if matches!(prediction.next, [NextToken::Sampled(_), ..]) && !sequence.checks_text() {
                tokens += prediction.append_to(sequence, version, tokenizer, &mut scratch);
            } else {
                for_pool.push((sequence, prediction, 0));
            }
        }
    }

    each_row(&mut for_pool, |(sequence, prediction, sampled), scratch| {
        *sampled = prediction.append_to(sequence, version, tokenizer, scratch);
    });
    tokens + for_pool.iter().map(|(_, _, sampled)| sampled).sum::<u64>()
}

impl Engine {
    /// Runs the forward pass that the scheduler plans, and returns the number of sampled tokens.
    pub(super) fn pass(&mut self) -> u64 {
        let prompts = self.prompts.rows_to_compute(&mut self.cache);
        let kv = self.kv_usage();
        let batch = self.scheduler.schedule(&kv.sequences, &prompts);
        self.evict_states(&kv, batch.prompts.len());
        if batch == PassPlan::default() {
            return 0;
        }
        let tokens = match self.run(&batch) {
            Ok(tokens) => tokens,
            Err(error) if self.back_off(&error) => return 0,
            Err(error) if batch.prompts.is_empty() => {
                self.fail_sequences(batch.sequences.iter().map(|(slot, _)| *slot), error);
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
    /// token. An error changes nothing, except that recurrent states are lost.
    fn run(&mut self, plan: &PassPlan) -> Result<u64, ModelError> {
        let started = Instant::now();
        let prompt_rows: usize = plan.prompts.iter().map(|(_, rows)| rows).sum();
        let mut batch = BatchRows::new(plan, &self.sequences, &self.cache, &self.decoder);
        let drafts = self.propose_drafts(&batch, prompt_rows);
        self.note_drafts(drafts.iter().map(Vec::len).sum(), batch.rows.len());
        let is_queued =
            prompt_rows == 0 && batch.rows.iter().all(|row| self.cache.is_queued(row.slot));
        if self.can_run_ahead(plan) {
            self.announce_next_pass(&batch);
        } else if !is_queued {
            self.add_drafts(&mut batch, drafts);
        }

        let before = self.sequences_before(batch.sequences.iter().map(|(slot, _)| *slot));
        let tokens = self.forward_and_sample(plan, &batch)?;
        self.discard_rejected(&batch);
        self.learn_new_tokens(&before);

        let (gauges, rows) = (&self.gauges, prompt_rows + batch.tokens());
        gauges
            .prompt_tokens
            .fetch_add(prompt_rows as u64, Ordering::Relaxed);
        gauges.rows.fetch_add(rows as u64, Ordering::Relaxed);
        gauges.passes.fetch_add(1, Ordering::Relaxed);
        // Prefill rows are bound by arithmetic and need no logits, so their time says little about
        // that of decoding and of draft tokens.
        if prompt_rows == 0 {
            // The GPU has begun a queued pass when the previous one ended.
            let began = if is_queued {
                self.last_pass_ended
            } else {
                started
            };
            let elapsed = began.elapsed();
            self.record_bandwidth(&batch, elapsed);
            if let Some(drafter) = &mut self.drafter {
                drafter.roofline.record(rows, elapsed.as_secs_f64());
            }
        }
        self.last_pass_ended = Instant::now();
        self.record_gpu_memory();
        Ok(tokens)
    }

    fn forward_and_sample(
        &mut self,
        plan: &PassPlan,
        batch: &BatchRows,
    ) -> Result<u64, ModelError> {
        let mut wanted = plan.prompts.iter().peekable();
        let mut prompts = Vec::with_capacity(plan.prompts.len());
        for (which, prompt) in self.prompts.pending.iter_mut().enumerate() {
            if let Some((_, rows)) = wanted.next_if(|(wanted, _)| *wanted == which) {
                prompts.push((&mut prompt.rows, *rows));
            }
        }

        let rows = &batch.rows;
        let slots: Vec<_> = rows.iter().map(|row| (row.slot, &row.tokens[..])).collect();
        let inputs: Vec<_> = rows.iter().map(|row| &row.sampling_inputs[..]).collect();
        let next = self.decoder.next_tokens(
            &mut self.cache,
            &mut prompts,
            &slots,
            &inputs,
            self.adapter.weights(),
            &mut self.logits,
        )?;

        let mut next_by_row = Vec::with_capacity(rows.len());
        let mut rest = &next[..];
        for inputs in inputs {
            let (own, others) = rest.split_at(inputs.len());
            next_by_row.push(own);
            rest = others;
        }

        // The last prompt is removed first, so that the others keep their indices.
        for (which, _) in plan.prompts.iter().rev() {
            if self.prompts.pending[*which].rows.remaining() == 0 {
                self.prompts.finish(*which)?;
            }
        }
        for &(slot, row) in &batch.sequences {
            if rows[row].slot != slot {
                self.cache.copy_new_tokens(rows[row].slot, slot)?;
            }
        }

        let predictions = batch.sequences.iter().map(|&(slot, row)| SlotPrediction {
            slot,
            draft: rows[row].draft(),
            next: next_by_row[row],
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

        let before = self.sequences_before(slots());
        let tokens = match self.decoder.first_tokens(&inputs) {
            Ok(first) => {
                let predictions = slots()
                    .zip(first.chunks(1))
                    .map(|(slot, next)| SlotPrediction {
                        slot,
                        draft: &[],
                        next,
                    });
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
                self.fail_sequences(slots(), error);
                0
            }
        };

        self.learn_new_tokens(&before);
        for slot in slots() {
            self.report(slot);
        }
        tokens
    }

    fn fail_sequences(&mut self, slots: impl Iterator<Item = usize>, error: ModelError) {
        let error = Arc::new(error);
        for slot in slots {
            if let Some(sequence) = &mut self.sequences[slot] {
                sequence.fail(SampleError::Decoding(Arc::clone(&error)));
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

            let error = Arc::new(error);
            let request = self.prompts.pending.remove(which).request;
            for slot in 0..self.sequences.len() {
                let sample = self.scheduler.slots()[slot].as_ref();
                let affected = sample.is_some_and(|s| same_prompt(&s.request, &request));
                if affected && self.waits_for_prompt(slot) {
                    let group = request.id;
                    let source = Arc::clone(&error);
                    self.fail_sample(slot, SampleError::Prompt { group, source });
                }
            }
        }
    }
}
