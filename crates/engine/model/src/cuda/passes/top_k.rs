//! The log-probs of k tokens and of the rest of the vocabulary.
//!
//! The gradient of their logits depends on the loss, so the backward pass computes each chunk's logits
//! again. That makes three matmuls with the LM head, for any k.

use tina_model_files::{ModelError, Result};

use crate::cuda::{
    Buffer, CudaModel,
    ops::top_k::{SelectTopK, TopKLogprobs, TopKLogprobsBackward},
    passes::training::{CudaActivations, Scored},
    passes::vocabulary::{
        LmHead, LogitGrads, ScoredTargets, SortedTargets, chunk_rows, gradient_stride,
    },
};
use crate::{
    AllowedTokens, Distribution, Target, TokenLogProb, TopK, TopKRequest,
    kernels::distribution::MIN_LOGPROB, lock,
};

/// A chunk has at most this many tokens with a log-prob of their own. Their 16 MB fit into the memory
/// that a step leaves free, so that no memory plan depends on k.
const MAX_CHUNK_TOKENS: usize = 1 << 21;

/// What the backward pass needs to compute the logits again, and to differentiate their log-probs.
#[derive(Debug)]
pub(crate) struct ScoredTopK {
    targets: Vec<Target>,
    allowed: Vec<AllowedTokens>,
    distribution: Distribution,
    temperature: f32,
    top_k: TopK,
}

/// The derivatives for one chunk, as `top_k_logprobs_backward` takes them.
#[derive(Default)]
struct ChunkGrads {
    tokens: Vec<u32>,
    token_grads: Vec<f32>,
    /// Each element has the fields of the struct `RowGrads` in `top_k.cu`.
    rows: Vec<[f32; 3]>,
}

impl ChunkGrads {
    /// Collects the derivatives of the targets with these `indices`.
    fn new(scored: &ScoredTopK, logprob_grads: &[f32], indices: &[usize]) -> Self {
        let k = scored.top_k.k;
        let (target_grads, class_grads) = logprob_grads.split_at(scored.targets.len());
        let temperature = f64::from(scored.temperature);

        let mut chunk = Self::default();
        for &index in indices {
            let grads = &class_grads[index * (k + 1)..][..k + 1];
            chunk.tokens.extend(scored.top_k.tokens_at(index));
            let token_grads = grads[..k].iter().map(|grad| grad / scored.temperature);
            chunk.token_grads.extend(token_grads);

            let class_sum: f64 = grads.iter().copied().map(f64::from).sum();
            let rest_logprob = f64::from(scored.top_k.logprobs_at(index)[k]);
            let rest = f64::from(grads[k]) / rest_logprob.max(MIN_LOGPROB).exp();
            chunk.rows.push([
                target_grads[index] / scored.distribution.temperature,
                (class_sum / temperature) as f32,
                (rest / temperature) as f32,
            ]);
        }
        chunk
    }

    /// Pure distillation has no derivatives for the targets' own log-probs.
    fn has_target_grads(&self) -> bool {
        self.rows.iter().any(|[target, ..]| *target != 0.0)
    }
}

impl CudaModel {
    fn top_k_chunk_rows(&self, saved: &CudaActivations, k: usize) -> usize {
        let rows = chunk_rows(&self.config, saved.work.scratch_bytes);
        rows.min(MAX_CHUNK_TOKENS / k).max(1)
    }

    /// See [`Decoder::top_k_log_probs`](crate::Decoder::top_k_log_probs).
    pub(crate) fn top_k_log_probs(
        &self,
        saved: &mut CudaActivations,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)> {
        let k = request.k;
        let count = request.targets.len();
        let distribution = request.distribution.scored();
        let sorted = SortedTargets::new(&self.gpu, request.targets, request.allowed)?;
        let mut top_k = TopK {
            k,
            tokens: vec![0; count * k],
            logprobs: vec![0.0; count * (k + 1)],
        };

        let state = &mut *lock(&self.state);
        let chunk_rows = self.top_k_chunk_rows(saved, k);
        let mut head = self.lm_head(state, saved, &sorted, chunk_rows)?;
        for chunk in sorted.chunks(chunk_rows) {
            head.compute_logits(&chunk)?;
            head.score(&chunk, &distribution, LogitGrads::Skip)?;

            let indices = &sorted.order[chunk];
            let tokens = match request.tokens {
                Some(all) => gather_rows(all, indices, k),
                None => self.select_top_k(&head, indices.len(), k)?,
            };
            let logprobs = self.class_log_probs(&head, &tokens, request)?;
            scatter_rows(&tokens, indices, &mut top_k.tokens);
            scatter_rows(&logprobs, indices, &mut top_k.logprobs);
        }

        let scores = sorted.read_scores()?;
        if saved.requires_grad {
            saved.scored = Some(Scored::TopK(ScoredTopK {
                targets: request.targets.to_vec(),
                allowed: request.allowed.to_vec(),
                distribution,
                temperature: request.temperature,
                top_k: top_k.clone(),
            }));
        }
        Ok((scores, top_k))
    }

    /// Returns the k likeliest tokens of each row of logits, sorted by id.
    fn select_top_k(&self, head: &LmHead<'_>, rows: usize, k: usize) -> Result<Vec<u32>> {
        let vocab = self.config.vocab_size;
        let selected = Buffer::<u32>::zeros(&self.gpu, rows * k)?;
        SelectTopK {
            logits: head.at.logits,
            tokens: selected.at(0),
            k: k as i32,
            vocab_size: vocab as i32,
        }
        .launch(&self.gpu, rows)?;

        let mut tokens = vec![0; rows * k];
        selected.read(0, &mut tokens)?;
        for row in tokens.chunks_exact_mut(k) {
            row.sort_unstable();
            // The next kernel writes to the logits of these tokens, so a wrong one would crash it.
            if row[k - 1] as usize >= vocab || !row.is_sorted_by(|a, b| a < b) {
                return Err(ModelError::WrongResults(format!(
                    "the kernel `select_top_k` hasn't selected {k} different tokens"
                )));
            }
        }
        Ok(tokens)
    }

    /// Returns k + 1 log-probs for each row of logits, which this overwrites.
    fn class_log_probs(
        &self,
        head: &LmHead<'_>,
        tokens: &[u32],
        request: &TopKRequest<'_>,
    ) -> Result<Vec<f32>> {
        let rows = tokens.len() / request.k;
        let mut logprobs = vec![0.0; tokens.len() + rows];
        let tokens = Buffer::from_slice(&self.gpu, tokens)?;
        let found = Buffer::<f32>::new(&self.gpu, logprobs.len())?;
        TopKLogprobs {
            logits: head.at.logits,
            temperature: request.temperature,
            tokens: tokens.at(0),
            logprobs: found.at(0),
            k: request.k as i32,
            vocab_size: self.config.vocab_size as i32,
        }
        .launch(&self.gpu, rows)?;

        found.read(0, &mut logprobs)?;
        Ok(logprobs)
    }

    /// Backpropagates through the LM head. The result is like that of [`Self::log_probs`] for a loss
    /// whose derivative is 1 at every target.
    pub(crate) fn top_k_backward(
        &self,
        saved: &CudaActivations,
        scored: ScoredTopK,
        logprob_grads: &[f32],
    ) -> Result<ScoredTargets> {
        let sorted = SortedTargets::new(&self.gpu, &scored.targets, &scored.allowed)?;
        let hidden_grads = Buffer::new(&self.gpu, scored.targets.len() * self.config.hidden_size)?;

        let state = &mut *lock(&self.state);
        let chunk_rows = self.top_k_chunk_rows(saved, scored.top_k.k);
        let mut head = self.lm_head(state, saved, &sorted, chunk_rows)?;
        for chunk in sorted.chunks(chunk_rows) {
            let grads = ChunkGrads::new(&scored, logprob_grads, &sorted.order[chunk.clone()]);
            head.compute_logits(&chunk)?;
            if grads.has_target_grads() {
                head.score(&chunk, &scored.distribution, LogitGrads::Write)?;
            }
            self.write_logit_grads(&head, &scored, &grads)?;
            head.backward(&chunk, &hidden_grads)?;
        }

        Ok(ScoredTargets {
            order: sorted.order,
            targets: scored.targets,
            hidden_grads,
            temperature: 1.0,
        })
    }

    fn write_logit_grads(
        &self,
        head: &LmHead<'_>,
        scored: &ScoredTopK,
        grads: &ChunkGrads,
    ) -> Result<()> {
        let vocab = self.config.vocab_size;
        let tokens = Buffer::from_slice(&self.gpu, &grads.tokens)?;
        let token_grads = Buffer::from_slice(&self.gpu, &grads.token_grads)?;
        let row_grads = Buffer::from_slice(&self.gpu, grads.rows.as_flattened())?;
        TopKLogprobsBackward {
            logits: head.at.logits,
            temperature: scored.temperature,
            tokens: tokens.at(0),
            token_grads: token_grads.at(0),
            row_grads: row_grads.at(0),
            d_logits: head.at.gradients,
            k: scored.top_k.k as i32,
            vocab_size: vocab as i32,
            stride: gradient_stride(vocab) as i32,
        }
        .launch(&self.gpu, grads.rows.len())
    }
}

fn gather_rows(matrix: &[u32], indices: &[usize], width: usize) -> Vec<u32> {
    let mut rows = Vec::with_capacity(indices.len() * width);
    for index in indices {
        rows.extend_from_slice(&matrix[index * width..][..width]);
    }
    rows
}

fn scatter_rows<T: Copy>(rows: &[T], indices: &[usize], matrix: &mut [T]) {
    let width = rows.len() / indices.len();
    for (row, index) in rows.chunks_exact(width).zip(indices) {
        matrix[index * width..][..width].copy_from_slice(row);
    }
}
