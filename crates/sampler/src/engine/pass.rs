//! One pass through the model, with the next token of every running sequence and a chunk of prompts.

use std::{collections::HashMap, sync::atomic::Ordering};

use tina_model::{Draw, KvCache, ModelError, Next, PromptKv, each_row};
use tina_proto::v1::PolicyVersion;

use super::{Engine, prompts::same_prompt};
use crate::{scheduler::PassPlan, sequence::Sequence, stop::TokenText};

/// Gives sequences their next token, on all threads, if the cache has all tokens before it. Returns the number of
/// tokens.
fn extend<'a>(
    sequences: &mut [Option<Sequence>],
    cache: &KvCache,
    next: impl Iterator<Item = (usize, Next<'a>)>,
    version: &PolicyVersion,
    tokenizer: &dyn TokenText,
) -> u64 {
    let mut by_slot = vec![None; sequences.len()];
    next.for_each(|(slot, next)| by_slot[slot] = Some(next));
    let complete = sequences.iter_mut().zip(by_slot).enumerate();
    let mut complete: Vec<_> = complete
        .filter_map(|(slot, (sequence, next))| {
            let (sequence, next) = (sequence.as_mut()?, next?);
            let uncached = sequence.uncached(cache.len(slot));
            uncached.is_empty().then_some((sequence, next))
        })
        .collect();
    each_row(&mut complete, |(sequence, next), scratch| {
        sequence.extend(*next, version, tokenizer, scratch);
    });
    complete.len() as u64
}

/// The rows that a pass computes for sequences.
struct Rows<'a> {
    /// Slots, each with its next tokens.
    slots: Vec<(usize, &'a [u32])>,
    /// For each sequence of the batch its entry in `slots`.
    row_of: Vec<usize>,
}

/// Finds the rows of a batch. With `share`, decoding sequences that have the same text get one row together: the
/// completions of a group often begin alike, and then the same probabilities hold for their next tokens.
fn rows_of<'a>(
    batch: &PassPlan,
    sequences: &'a [Option<Sequence>],
    cache: &KvCache,
    share: bool,
) -> Rows<'a> {
    let (mut slots, mut row_of) = (Vec::new(), Vec::new());
    let mut first = HashMap::new();
    for &(slot, rows) in &batch.sequences {
        let sequence = sequences[slot].as_ref();
        let uncached = sequence.map_or(&[][..], |s| s.uncached(cache.len(slot)));
        let shares = share && uncached.len() == 1 && cache.is_current(slot);
        let row = match sequence.filter(|_| shares) {
            Some(sequence) => *first.entry(sequence.text()).or_insert(slots.len()),
            None => slots.len(),
        };
        if row == slots.len() {
            slots.push((slot, &uncached[..rows.min(uncached.len())]));
        }
        row_of.push(row);
    }
    Rows { slots, row_of }
}

impl Engine {
    /// Computes the pass that the scheduler chooses, and returns the number of sampled tokens.
    pub(super) fn pass(&mut self) -> u64 {
        let prompts = self.prompts.rows_to_compute(&mut self.cache);
        let batch = (self.scheduler).schedule(&self.kv_usage().sequences, &prompts);
        if batch == PassPlan::default() {
            return 0;
        }
        let tokens = match self.run(&batch) {
            Ok(tokens) => tokens,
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

    /// Computes a batch, and returns the number of sampled tokens. Completions of prompts that end in the batch can
    /// then start, and sequences whose tokens are all in the cache get the next one. An error changes nothing.
    fn run(&mut self, batch: &PassPlan) -> Result<u64, ModelError> {
        let share = self.decoder.supports_branches();
        let Rows { slots, row_of } = rows_of(batch, &self.sequences, &self.cache, share);
        let mut wanted = batch.prompts.iter().peekable();
        let mut prompts = Vec::with_capacity(batch.prompts.len());
        for (which, prompt) in self.prompts.open.iter_mut().enumerate() {
            if let Some((_, rows)) = wanted.next_if(|(wanted, _)| *wanted == which) {
                prompts.push((&mut prompt.rows, *rows));
            }
        }
        let draw = |(slot, _): &(usize, &[u32])| Some(self.sequences[*slot].as_ref()?.draw());
        let draws: Vec<Draw> = slots.iter().filter_map(draw).collect();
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

        // The last prompt is removed first, so that the others keep their indices.
        for (which, _) in batch.prompts.iter().rev() {
            if self.prompts.open[*which].rows.rest() == 0 {
                self.prompts.finish(*which)?;
            }
        }
        let all = || batch.sequences.iter().map(|(slot, _)| *slot);
        for (slot, row) in all().zip(&row_of) {
            if slots[*row].0 != slot {
                self.cache.copy_last(slots[*row].0, slot)?;
            }
        }
        let next = all().zip(row_of.iter().map(|row| next[*row]));
        let (version, tokenizer) = (self.adapter.version(), &*self.options.tokenizer);
        let sequences = &mut self.sequences;
        Ok(extend(sequences, &self.cache, next, version, tokenizer))
    }

    /// Samples the first tokens of the sequences in these slots from their prompts, and returns the number of tokens.
    pub(super) fn first_tokens(&mut self, started: &[(usize, PromptKv)]) -> u64 {
        if started.is_empty() {
            return 0;
        }
        let from = started
            .iter()
            .filter_map(|(slot, prompt)| Some((prompt, self.sequences[*slot].as_ref()?.draw())));
        let tokens = match self.decoder.first_tokens(&from.collect::<Vec<_>>()) {
            Ok(next) => {
                let next = started.iter().map(|(slot, _)| *slot).zip(next);
                let (version, tokenizer) = (self.adapter.version(), &*self.options.tokenizer);
                extend(&mut self.sequences, &self.cache, next, version, tokenizer)
            }
            Err(error) => {
                self.fail_sequences(started.iter().map(|(slot, _)| *slot), &error);
                0
            }
        };
        for (slot, _) in started {
            self.report(*slot);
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

    /// Computes each prompt alone after a pass with several has failed, so that only the samples of the faulty one
    /// fail. Running sequences continue in the next step.
    fn run_prompts_alone(&mut self, batch: &PassPlan) {
        for &(which, rows) in batch.prompts.iter().rev() {
            let alone = PassPlan {
                prompts: vec![(which, rows)],
                sequences: Vec::new(),
            };
            let Err(error) = self.run(&alone) else {
                continue;
            };
            let request = self.prompts.open.remove(which).request;
            for slot in 0..self.sequences.len() {
                let sample = self.scheduler.slots()[slot].as_ref();
                let affected = sample.is_some_and(|s| same_prompt(&s.request, &request));
                if affected && self.waits_for_prompt(slot) {
                    let error = format!("prompt of group {}: {error}", request.id);
                    self.fail_sample(slot, error);
                }
            }
        }
    }
}
