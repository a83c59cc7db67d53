//! Log-probs over the vocabulary and their gradient. They are computed in chunks of rows, so the
//! logits of a whole pass are never in memory at once. If a backward pass follows, the
//! probabilities are saved in bf16.

use half::bf16;

use super::{CpuActivations, CpuModel, resize_buffer, training::ScoredTargets};
use crate::{
    kernels::distribution::{AllowedTokens, Distribution, TokenLogProb, each_row},
    kernels::{
        elementwise,
        matmul::{Epilogue, MatmulInput, WeightFormat, matmul},
        thread_pool,
    },
    packed_rows::Target,
};
use tina_model_files::Result;

/// The size limit for softmax probabilities that are saved for the backward pass. Larger ones are
/// recomputed instead.
const MAX_SAVED_BYTES: usize = 256 << 20;

/// The logits that predict one target token, and the values computed from them.
struct TargetRow<'a> {
    target: Target,
    allowed: Option<&'a AllowedTokens>,
    logits: &'a mut [f32],
    probabilities: Option<&'a mut [bf16]>,
    found: TokenLogProb,
}

impl CpuModel {
    /// The number of rows whose logits are computed at a time. With vocabularies of about 50,000
    /// tokens, 64 rows fit into the processor's cache. AMX would multiply so few rows faster than
    /// the LM head can be read from memory.
    pub(crate) fn logit_rows(&self) -> usize {
        if self.format == WeightFormat::Amx {
            128
        } else {
            64
        }
    }

    /// The size in bytes of the probabilities that a pass saves, or `None` if they are recomputed.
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

    /// Computes the log-prob of each target and the entropy at its row, and records in `saved` what
    /// the backward pass needs.
    pub(crate) fn log_probs(
        &self,
        saved: &mut CpuActivations,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
    ) -> Result<Vec<TokenLogProb>> {
        let vocab = self.output().forward.columns();
        let should_save = saved.requires_grad
            && Self::probability_bytes(self.format, targets.len(), vocab).is_some();
        let mut found = Vec::with_capacity(targets.len());
        let saved_probs = self.with_workspace(|w| {
            let _hot = thread_pool::keep_awake();
            let mut saved_probs = should_save.then(|| std::mem::take(&mut w.probabilities));
            if let Some(saved_probs) = &mut saved_probs {
                resize_buffer(saved_probs, targets.len() * vocab);
            }
            let mut saved_rows = saved_probs
                .iter_mut()
                .flat_map(|all| all.chunks_exact_mut(vocab));
            let mut next_allowed = allowed.iter();
            for slice in targets.chunks(self.logit_rows()) {
                self.gather(&saved.hidden, rows_of(slice), &mut w.normed);
                self.logits(&w.normed, &mut w.scratch.operand, &mut w.logits);
                let rows = w.logits.chunks_exact_mut(vocab).zip(slice);
                let rows = rows.map(|(logits, target)| TargetRow {
                    target: *target,
                    allowed: next_allowed.next(),
                    logits,
                    probabilities: saved_rows.next(),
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
                found.extend(rows.iter().map(|row| row.found));
            }
            saved_probs
        });
        let complement = |token: &TokenLogProb| -f64::from(token.logprob).exp_m1() as f32;
        if saved.requires_grad {
            saved.scored = Some(ScoredTargets {
                targets: targets.to_vec(),
                allowed: allowed.to_vec(),
                dist: *dist,
                saved_probs,
                complements: found.iter().map(complement).collect(),
            });
        }
        Ok(found)
    }

    /// Computes the gradient of Σ logprob_grads\[i\] · log_prob(targets\[i\]) with respect to the
    /// hidden states, `[rows, hidden]`, for the targets of the last [`CpuModel::log_probs`].
    ///
    /// For one target token, the gradient is `grad / T · (W[token] − p W)`, where T is the
    /// temperature, W the LM head and p the softmax probabilities. The target's own term is
    /// computed separately as `(1 − p[token]) W[token]`, because bf16 would lose the difference
    /// when the target's probability is close to 1.
    pub(crate) fn log_probs_backward(
        &self,
        hidden: &[f32],
        scored: ScoredTargets,
        logprob_grads: &[f32],
    ) -> Vec<f32> {
        let width = self.hidden();
        let vocab = self.output().forward.columns();
        let logit_rows = self.logit_rows();
        let mut sum = vec![0f32; hidden.len()];
        let ScoredTargets {
            targets,
            allowed,
            dist,
            saved_probs,
            complements,
        } = scored;
        let inverse_temperature = 1.0 / dist.scored().temperature;
        self.with_workspace(|w| {
            let _hot = thread_pool::keep_awake();
            let w_out = self.output().for_gradients(&mut w.scratch.weight);
            for (i, slice) in targets.chunks(logit_rows).enumerate() {
                let logprob_grads = &logprob_grads[i * logit_rows..][..slice.len()];
                resize_buffer(&mut w.next, slice.len() * width);
                if let Some(saved_probs) = &saved_probs {
                    let others = &saved_probs[i * logit_rows * vocab..][..slice.len() * vocab];
                    let complements = &complements[i * logit_rows..][..slice.len()];
                    matmul(
                        MatmulInput::Bf16(others),
                        w_out,
                        &mut w.next,
                        Epilogue::default(),
                    );
                    let own: Vec<u32> = slice.iter().map(|t| t.token).collect();
                    self.output().gather(&own, &mut w.normed);
                    let means = w.next.chunks_exact_mut(width);
                    let rows = means.zip(w.normed.chunks_exact(width));
                    for (((mean, own), grad), complement) in
                        rows.zip(logprob_grads).zip(complements)
                    {
                        let grad = grad * inverse_temperature;
                        for (mean, own) in mean.iter_mut().zip(own) {
                            *mean = grad * (complement * own - *mean);
                        }
                    }
                } else {
                    self.gather(hidden, rows_of(slice), &mut w.normed);
                    self.logits(&w.normed, &mut w.scratch.operand, &mut w.logits);
                    let rows = w.logits.chunks_exact_mut(vocab);
                    for (logits, allowed) in rows.zip(allowed.iter().skip(i * logit_rows)) {
                        allowed.mask_logits(logits);
                    }
                    let rows = w.logits.chunks_exact_mut(vocab).zip(slice);
                    let mut rows: Vec<_> = rows.zip(logprob_grads).collect();
                    each_row(&mut rows, |((logits, target), grad), scratch| {
                        dist.log_prob_gradient(logits, target.token, **grad, scratch);
                    });
                    let d = self.operand(&w.logits, vocab, &mut w.scratch.operand);
                    matmul(d.rows, w_out, &mut w.next, Epilogue::default());
                }
                for (target, d) in slice.iter().zip(w.next.chunks_exact(width)) {
                    let at = target.row as usize * width;
                    elementwise::add(&mut sum[at..at + width], d);
                }
            }
            if let Some(saved_probs) = saved_probs {
                w.probabilities = saved_probs;
            }
        });
        sum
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

fn rows_of(targets: &[Target]) -> impl Iterator<Item = usize> {
    targets.iter().map(|target| target.row as usize)
}
