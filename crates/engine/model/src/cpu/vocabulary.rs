//! Log-probs over the vocabulary and their gradient. They are computed in chunks of rows, so the
//! logits of a whole pass are never in memory at once.
//!
//! If a backward pass follows, the probabilities are saved in bf16. If they are too large for that,
//! or the model computes in f32, each chunk is backpropagated at once with predicted gradients of its
//! log-probs. Only if the prediction is missing or wrong are the logits computed again.

use std::{
    mem,
    ops::Range,
    time::{Duration, Instant},
};

use half::bf16;

use super::{
    CpuActivations, CpuModel, Workspace, resize_buffer,
    training::{EarlyBackward, ScoredTargets},
};
use crate::{
    kernels::distribution::{AllowedTokens, Distribution, TokenLogProb, each_row},
    kernels::{
        math,
        matmul::{Epilogue, FrozenMatrix, MatmulInput, WeightFormat, matmul},
        memory::temporary_zeros,
        thread_pool,
    },
    packed_rows::Target,
    training::PredictGrads,
};
use tina_model_files::Result;

/// The size limit for softmax probabilities that are saved for the backward pass.
const MAX_SAVED_BYTES: usize = 256 << 20;

/// The logits that predict one target token, and the values computed from them.
struct TargetRow<'a> {
    target: Target,
    allowed: Option<&'a AllowedTokens>,
    logits: &'a mut [f32],
    probabilities: Option<&'a mut [bf16]>,
    found: TokenLogProb,
}

/// The targets whose logits are computed together.
#[derive(Clone, Copy)]
pub(super) struct Chunk<'a> {
    /// The index of the chunk's first target among all targets of the pass.
    first: usize,
    targets: &'a [Target],
    /// The allowed tokens of each target, or an empty list if all are allowed.
    allowed: &'a [AllowedTokens],
}

impl Chunk<'_> {
    /// Selects this chunk's part of a list that has `width` values for each target of the pass.
    pub(super) fn range(&self, width: usize) -> Range<usize> {
        self.first * width..(self.first + self.targets.len()) * width
    }
}

impl EarlyBackward {
    /// Starts with no targets, for final hidden states of this many floats.
    fn empty(hidden_floats: usize) -> Self {
        Self {
            logprob_grads: Vec::new(),
            d_hidden: temporary_zeros(hidden_floats),
        }
    }
}

impl CpuModel {
    /// The number of rows whose logits are computed at a time. With vocabularies of about 50,000
    /// tokens, 64 rows fit into the processor's cache. AMX gets twice as many, because it would
    /// multiply 64 rows faster than the LM head can be read from memory.
    pub(crate) fn logit_rows(&self) -> usize {
        if self.format == WeightFormat::Amx {
            128
        } else {
            64
        }
    }

    /// The size in bytes of the probabilities that a pass saves, or `None` if it saves none.
    pub(crate) fn probability_bytes(
        format: WeightFormat,
        targets: usize,
        vocab: usize,
    ) -> Option<usize> {
        let bytes = targets * vocab * size_of::<bf16>();
        (format != WeightFormat::F32 && bytes <= MAX_SAVED_BYTES).then_some(bytes)
    }

    /// Computes the logits one chunk of rows at a time, starting at row `first`, and calls `take`
    /// with each chunk, `[rows, vocab]`.
    pub(crate) fn each_logits(
        &self,
        saved: &CpuActivations,
        first: usize,
        mut take: impl FnMut(&[f32]),
    ) {
        let rows = &saved.hidden[first * self.hidden()..];
        self.with_workspace(|w| {
            for slice in rows.chunks(self.logit_rows() * self.hidden()) {
                self.logits(slice, &mut w.scratch.operand, &mut w.logits);
                take(&w.logits);
            }
        });
    }

    pub(super) fn chunks<'a>(
        &self,
        targets: &'a [Target],
        allowed: &'a [AllowedTokens],
    ) -> impl Iterator<Item = Chunk<'a>> + use<'a> {
        let size = self.logit_rows();
        targets
            .chunks(size)
            .enumerate()
            .map(move |(index, targets)| Chunk {
                first: index * size,
                targets,
                allowed: allowed.chunks(size).nth(index).unwrap_or_default(),
            })
    }

    /// Computes the logits of a chunk into `w.logits`, before any constraint is applied.
    fn chunk_logits(&self, hidden: &[f32], chunk: Chunk<'_>, w: &mut Workspace) {
        self.gather(hidden, rows_of(chunk.targets), &mut w.normed);
        self.logits(&w.normed, &mut w.scratch.operand, &mut w.logits);
    }

    /// Does the same as [`Self::chunk_logits`], unless sampling has stored these logits.
    pub(super) fn stored_or_new_logits(
        &self,
        saved: &CpuActivations,
        chunk: Chunk<'_>,
        w: &mut Workspace,
    ) {
        let is_stored = saved
            .reused
            .as_ref()
            .is_some_and(|rows| rows.read_logits(rows_of(chunk.targets), &mut w.logits));
        if !is_stored {
            self.chunk_logits(&saved.hidden, chunk, w);
        }
    }

    /// Computes the logits of a chunk into `w.logits`, and applies its constraints.
    pub(super) fn masked_logits(&self, hidden: &[f32], chunk: Chunk<'_>, w: &mut Workspace) {
        self.chunk_logits(hidden, chunk, w);
        let vocab = self.output().forward.columns();
        for (logits, allowed) in w.logits.chunks_exact_mut(vocab).zip(chunk.allowed) {
            allowed.mask_logits(logits);
        }
    }

    /// Computes the log-prob of each target and the entropy at its row, and records in `saved` what
    /// the backward pass needs.
    pub(crate) fn log_probs(
        &self,
        saved: &mut CpuActivations,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
        predict: Option<PredictGrads<'_>>,
    ) -> Result<Vec<TokenLogProb>> {
        let vocab = self.output().forward.columns();
        let fits = Self::probability_bytes(self.format, targets.len(), vocab).is_some();
        let mut found = Vec::with_capacity(targets.len());
        let mut complements = Vec::with_capacity(targets.len());
        let mut saved_probs = None;
        let mut early = None;
        let mut early_time = Duration::ZERO;

        self.with_workspace(|w| {
            let _hot = thread_pool::keep_awake();
            let mut transposed = w.scratch.weight.take();
            let mut w_out = None;
            if saved.requires_grad && fits {
                let buffer = saved_probs.insert(mem::take(&mut w.probabilities));
                resize_buffer(buffer, targets.len() * vocab);
            } else if saved.requires_grad && predict.is_some() {
                w_out = Some(self.output().for_gradients(&mut transposed));
                early = Some(EarlyBackward::empty(saved.hidden.len()));
            }

            for chunk in self.chunks(targets, allowed) {
                self.stored_or_new_logits(saved, chunk, w);
                let mut others = saved_probs.as_mut().map(|all| &mut all[chunk.range(vocab)]);
                found.extend(score_chunk(
                    chunk,
                    dist,
                    &mut w.logits,
                    others.as_deref_mut(),
                ));
                complements.extend(found[chunk.range(1)].iter().map(complement));
                self.scale_by_slopes(chunk, &w.logits, &mut complements[chunk.range(1)], others);

                if let (Some(so_far), Some(predict), Some(w_out)) = (&mut early, predict, w_out) {
                    let started = Instant::now();
                    let predicted = predict(&found);
                    if same_bits(&predicted[..chunk.first], &so_far.logprob_grads) {
                        let grads = &predicted[chunk.range(1)];
                        self.logits_backward(chunk, dist, grads, w_out, w);
                        self.add_to_rows(chunk, &w.next, &mut so_far.d_hidden);
                        so_far.logprob_grads.extend(grads);
                    } else {
                        // The loss makes a token's gradient depend on later tokens, as a sequence's
                        // importance weight does.
                        early = None;
                    }
                    early_time += started.elapsed();
                }
            }
            w.scratch.weight = transposed;
        });

        if saved.requires_grad {
            saved.scored = Some(ScoredTargets {
                saved_probs,
                complements,
                early,
                early_time,
                ..ScoredTargets::new(targets, allowed, *dist)
            });
        }
        Ok(found)
    }

    /// Multiplies the terms of a chunk's logit gradients by the slopes of softcapping, if the model has it.
    fn scale_by_slopes(
        &self,
        chunk: Chunk<'_>,
        logits: &[f32],
        complements: &mut [f32],
        others: Option<&mut [bf16]>,
    ) {
        let Some(softcap) = self.softcap else {
            return;
        };
        let rows = logits.chunks_exact(logits.len() / chunk.targets.len());
        for ((complement, target), row) in complements.iter_mut().zip(chunk.targets).zip(rows) {
            *complement *= softcap.slope(row[target.token as usize]);
        }
        if let Some(others) = others {
            softcap.scale_by_slopes(logits, others);
        }
    }

    /// Replaces a row of logits with the gradient of the LM head's output. `differentiate` replaces them
    /// with their own gradient.
    pub(super) fn backward_through_softcap(
        &self,
        row: &mut [f32],
        differentiate: impl FnOnce(&mut [f32]),
    ) {
        match self.softcap {
            Some(softcap) => softcap.backward(row, differentiate),
            None => differentiate(row),
        }
    }

    /// Computes the gradient of Σ logprob_grads\[i\] · log_prob(targets\[i\]) with respect to the
    /// hidden states, `[rows, hidden]`, for the targets of the last [`CpuModel::log_probs`].
    pub(crate) fn log_probs_backward(
        &self,
        hidden: &[f32],
        mut scored: ScoredTargets,
        logprob_grads: &[f32],
    ) -> Vec<f32> {
        if let Some(early) = scored.early.take()
            && same_bits(&early.logprob_grads, logprob_grads)
        {
            return early.d_hidden;
        }

        let vocab = self.output().forward.columns();
        let mut d_hidden = temporary_zeros(hidden.len());
        self.with_workspace(|w| {
            let _hot = thread_pool::keep_awake();
            let mut transposed = w.scratch.weight.take();
            let w_out = self.output().for_gradients(&mut transposed);
            for chunk in self.chunks(&scored.targets, &scored.allowed) {
                let grads = &logprob_grads[chunk.range(1)];
                if let Some(saved_probs) = &scored.saved_probs {
                    let others = &saved_probs[chunk.range(vocab)];
                    self.probabilities_backward(chunk, &scored, others, grads, w_out, w);
                } else {
                    self.masked_logits(hidden, chunk, w);
                    self.logits_backward(chunk, &scored.dist, grads, w_out, w);
                }
                self.add_to_rows(chunk, &w.next, &mut d_hidden);
            }

            w.scratch.weight = transposed;
            if let Some(saved_probs) = scored.saved_probs.take() {
                w.probabilities = saved_probs;
            }
        });
        d_hidden
    }

    /// Writes the gradient of each target's hidden state to `w.next`, from the masked logits in
    /// `w.logits`. `w_out` is the LM head, packed for the backward pass.
    fn logits_backward(
        &self,
        chunk: Chunk<'_>,
        dist: &Distribution,
        grads: &[f32],
        w_out: &FrozenMatrix,
        w: &mut Workspace,
    ) {
        let vocab = w_out.inner();
        let rows = w.logits.chunks_exact_mut(vocab).zip(chunk.targets);
        let mut rows: Vec<_> = rows.zip(grads).collect();
        each_row(&mut rows, |((logits, target), grad), scratch| {
            self.backward_through_softcap(logits, |logits| {
                dist.log_prob_gradient(logits, target.token, **grad, scratch);
            });
        });
        self.lm_head_backward(w_out, w);
    }

    /// Writes the gradient of each target's hidden state to `w.next`, from that of its logits in
    /// `w.logits`.
    pub(super) fn lm_head_backward(&self, w_out: &FrozenMatrix, w: &mut Workspace) {
        let vocab = w_out.inner();
        resize_buffer(&mut w.next, w.logits.len() / vocab * self.hidden());
        let d = self.operand(&w.logits, vocab, &mut w.scratch.operand);
        matmul(d.rows, w_out, &mut w.next, Epilogue::default());
    }

    /// Does the same as [`Self::logits_backward`], from the saved probabilities of the other tokens.
    ///
    /// For one target token, the gradient is `grad / T · (W[token] − p W)`, where T is the
    /// temperature, W the LM head and p the softmax probabilities. The target's own term is
    /// computed separately as `(1 − p[token]) W[token]`, because bf16 would lose the difference
    /// when the target's probability is close to 1.
    fn probabilities_backward(
        &self,
        chunk: Chunk<'_>,
        scored: &ScoredTargets,
        others: &[bf16],
        grads: &[f32],
        w_out: &FrozenMatrix,
        w: &mut Workspace,
    ) {
        let width = self.hidden();
        resize_buffer(&mut w.next, chunk.targets.len() * width);
        matmul(
            MatmulInput::Bf16(others),
            w_out,
            &mut w.next,
            Epilogue::default(),
        );

        let own: Vec<u32> = chunk.targets.iter().map(|target| target.token).collect();
        self.output().gather(&own, &mut w.normed);
        let inverse_temperature = 1.0 / scored.dist.scored().temperature;
        let complements = &scored.complements[chunk.range(1)];
        let means = w.next.chunks_exact_mut(width);
        let rows = means.zip(w.normed.chunks_exact(width));
        for (((mean, own), grad), complement) in rows.zip(grads).zip(complements) {
            let grad = grad * inverse_temperature;
            for (mean, own) in mean.iter_mut().zip(own) {
                *mean = grad * (complement * own - *mean);
            }
        }
    }

    /// Adds the gradient of each target's hidden state to its row of `d_hidden`.
    pub(super) fn add_to_rows(&self, chunk: Chunk<'_>, d_targets: &[f32], d_hidden: &mut [f32]) {
        let width = self.hidden();
        for (row, d) in rows_of(chunk.targets).zip(d_targets.chunks_exact(width)) {
            math::add(d, &mut d_hidden[row * width..][..width]);
        }
    }

    /// The model's hidden size.
    fn hidden(&self) -> usize {
        self.norm.weight.len()
    }

    /// Copies the given rows of `hidden` to `out`.
    pub(super) fn gather(
        &self,
        hidden: &[f32],
        rows: impl Iterator<Item = usize>,
        out: &mut Vec<f32>,
    ) {
        let width = self.hidden();
        out.clear();
        rows.for_each(|row| out.extend_from_slice(&hidden[row * width..][..width]));
    }
}

/// Masks a chunk's logits in place, and returns the result for each target. `probabilities` receives
/// those of all tokens other than the target.
pub(super) fn score_chunk(
    chunk: Chunk<'_>,
    dist: &Distribution,
    logits: &mut [f32],
    probabilities: Option<&mut [bf16]>,
) -> Vec<TokenLogProb> {
    let vocab = logits.len() / chunk.targets.len();
    let mut probabilities = probabilities.unwrap_or_default().chunks_exact_mut(vocab);
    let mut allowed = chunk.allowed.iter();
    let rows = logits.chunks_exact_mut(vocab).zip(chunk.targets);
    let rows = rows.map(|(logits, target)| TargetRow {
        target: *target,
        allowed: allowed.next(),
        logits,
        probabilities: probabilities.next(),
        found: TokenLogProb::default(),
    });
    let mut rows: Vec<TargetRow<'_>> = rows.collect();

    each_row(&mut rows, |row, scratch| {
        let token = row.target.token;
        if let Some(allowed) = row.allowed {
            allowed.mask_logits(row.logits);
        }
        row.found = dist.log_prob(row.logits, token, scratch);
        if let Some(out) = &mut row.probabilities {
            dist.probabilities(scratch, out);
            out[token as usize] = bf16::ZERO;
        }
    });
    rows.iter().map(|row| row.found).collect()
}

fn complement(token: &TokenLogProb) -> f32 {
    -f64::from(token.logprob).exp_m1() as f32
}

fn same_bits(a: &[f32], b: &[f32]) -> bool {
    let bits = |value: &f32| value.to_bits();
    a.iter().map(bits).eq(b.iter().map(bits))
}

fn rows_of(targets: &[Target]) -> impl Iterator<Item = usize> {
    targets.iter().map(|target| target.row as usize)
}
