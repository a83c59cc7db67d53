//! Log-probs over the vocabulary. They are computed in chunks of targets, so the logits of a whole
//! pass are never in memory at once.
//!
//! The gradient of a log-prob with respect to its hidden state doesn't depend on the loss. It is
//! therefore computed from the same logits, and the backward pass only scales it.

use half::bf16;

use super::{
    CudaLinear, CudaModel, GpuState,
    backward::bf16_at,
    gpu::{Argument, Buffer, resize_buffer},
    matmul::{MatmulOperands, MatmulShape, OutputMode},
    sampling::CudaPass,
    token_sampling::mask_logits,
    training::{Arena, CudaActivations, SharedBuffers, Widths},
};
use crate::{
    kernels::distribution::{AllowedTokens, Distribution, TokenLogProb},
    lock,
    packed_rows::Target,
};
use tina_model_files::{Result, config::ModelConfig};

/// The smallest number of targets whose logits are computed at a time. With a vocabulary of 150,000,
/// such a chunk takes 0.23 GB.
const MIN_CHUNK_ROWS: usize = 256;
/// Chunks are multiples of this size, so that they fill the tiles of a matmul.
const CHUNK_ALIGNMENT: usize = 128;
/// At this size a chunk's matmuls are compute-bound, so larger chunks would gain nothing.
const MAX_CHUNK_ROWS: usize = 2048;

/// The target tokens whose log-probs were computed, with what their backward pass needs.
#[derive(Debug)]
pub(crate) struct ScoredTargets {
    pub(crate) targets: Vec<Target>,
    /// The indices of the targets, sorted by row.
    order: Vec<usize>,
    /// The gradients of the log-probs with respect to the hidden states, multiplied by the
    /// temperature. The shape is `[targets, hidden]`, sorted like `order`.
    hidden_grads: Buffer<f32>,
    temperature: f32,
}

struct LogitBuffers {
    /// The hidden states in bf16.
    x: u64,
    logits: u64,
    /// Gradients with respect to the logits, bf16, `[targets, gradient_stride]`.
    gradients: u64,
}

impl LogitBuffers {
    fn new(arena: &mut Arena, config: &ModelConfig, rows: usize) -> Self {
        Self {
            x: arena.take::<bf16>(rows * config.hidden_size),
            logits: arena.take::<f32>(rows * config.vocab_size),
            gradients: arena.take::<bf16>(rows * gradient_stride(config.vocab_size)),
        }
    }

    fn bytes(config: &ModelConfig, rows: usize) -> usize {
        Arena::measure(|arena| Self::new(arena, config, rows))
    }
}

/// Every chunk reads the whole LM head, so chunks are as large as the pass's idle memory allows.
fn chunk_rows(config: &ModelConfig, scratch_bytes: usize) -> usize {
    let tiles = scratch_bytes / LogitBuffers::bytes(config, CHUNK_ALIGNMENT);
    (tiles * CHUNK_ALIGNMENT).clamp(MIN_CHUNK_ROWS, MAX_CHUNK_ROWS)
}

/// Estimates how many rows of logits a training pass over `rows` tokens computes at a time. An
/// adapter's buffers can make room for slightly more.
pub fn gpu_logit_chunk_rows(config: &ModelConfig, rows: usize) -> usize {
    let buffers = SharedBuffers::new(&mut Arena(0), &Widths::new(config, None), [rows, 0, 0]);
    chunk_rows(config, buffers.scratch_bytes)
}

/// The row stride of the logit gradients, which is padded to a multiple of 16 bytes.
fn gradient_stride(vocab: usize) -> usize {
    vocab.next_multiple_of(8)
}

/// Reads the log-probs and entropies in `found`, `[targets, 2]`, and restores the targets' original
/// order.
fn in_order(found: &Buffer<f32>, order: &[usize]) -> Result<Vec<TokenLogProb>> {
    let mut values = vec![0.0; 2 * order.len()];
    found.read(0, &mut values)?;
    let mut in_order = vec![TokenLogProb::default(); order.len()];
    for (target, value) in order.iter().zip(values.chunks_exact(2)) {
        in_order[*target] = TokenLogProb {
            logprob: value[0],
            entropy: value[1],
        };
    }
    Ok(in_order)
}

impl CudaModel {
    /// The GPU memory in bytes that is needed to compute the log-probs of `targets` tokens.
    pub(super) fn vocabulary_bytes(config: &ModelConfig, targets: usize) -> usize {
        LogitBuffers::bytes(config, targets.min(MIN_CHUNK_ROWS))
            + targets * config.hidden_size * size_of::<f32>()
    }

    /// Puts a chunk into the pass's idle memory if it fits, and otherwise into a buffer of its own.
    fn logit_buffers(
        &self,
        state: &mut GpuState,
        work: &SharedBuffers,
        rows: usize,
    ) -> Result<LogitBuffers> {
        let bytes = LogitBuffers::bytes(&self.config, rows);
        let start = if bytes <= work.scratch_bytes {
            work.x
        } else {
            resize_buffer(&self.gpu, &mut state.vocabulary, bytes)?
        };
        Ok(LogitBuffers::new(&mut Arena(start), &self.config, rows))
    }

    /// Computes the log-prob of each target and the entropy at its row, and records in `saved` what
    /// the backward pass needs.
    pub(crate) fn log_probs(
        &self,
        saved: &mut CudaActivations,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
    ) -> Result<Vec<TokenLogProb>> {
        let (gpu, dist, all) = (&*self.gpu, dist.scored(), targets.len());
        let (hidden, vocab) = (self.config.hidden_size, self.config.vocab_size);
        let mut order: Vec<usize> = (0..all).collect();
        order.sort_by_key(|target| targets[*target].row);
        let word = |of: fn(&Target) -> u32| order.iter().map(move |i| of(&targets[*i]) as i32);
        let inputs: Vec<i32> = word(|t| t.row).chain(word(|t| t.token)).collect();
        let (inputs, found) = (
            Buffer::from_slice(gpu, &inputs)?,
            Buffer::<f32>::new(gpu, 2 * all)?,
        );
        let hidden_grads = if saved.requires_grad { all * hidden } else { 0 };
        let hidden_grads = Buffer::<f32>::new(gpu, hidden_grads)?;

        let state = &mut *lock(&self.state);
        let chunk_rows = chunk_rows(&self.config, saved.work.scratch_bytes);
        let at = self.logit_buffers(state, &saved.work, all.min(chunk_rows))?;
        let weights = &state.weights;
        let output = weights.output();
        let mut pass = self.pass(saved, None, &mut state.matmuls);
        pass.step.at.x = at.x;
        for first in (0..all).step_by(chunk_rows) {
            let n = chunk_rows.min(all - first);
            let rows = pass.matmul_input(n, hidden, (0, 0));
            pass.norm((saved.last(), inputs.at(first)), &weights.norm, rows)?;
            pass.matmul(output, n, 0, [at.x, 0, at.logits], OutputMode::F32)?;
            if !allowed.is_empty() {
                let own = order[first..first + n]
                    .iter()
                    .map(|target| &allowed[*target]);
                mask_logits(gpu, at.logits, &own.collect::<Vec<_>>(), vocab)?;
            }
            let gradients = if saved.requires_grad { at.gradients } else { 0 };
            let arguments: [&dyn Argument; 10] = [
                &at.logits,
                &dist.temperature,
                &dist.top_p,
                &dist.min_p,
                &i32::try_from(dist.top_k).unwrap_or(i32::MAX),
                &inputs.at(all + first),
                &found.at(2 * first),
                &gradients,
                &(vocab as i32),
                &(gradient_stride(vocab) as i32),
            ];
            gpu.launch("token_logprobs", [n, 1, 1], 1024, &arguments)?;
            if saved.requires_grad {
                let hidden_grads = hidden_grads.at(first * hidden);
                lm_head_backward(&mut pass, output, n, gradients, hidden_grads)?;
            }
        }
        let in_order = in_order(&found, &order)?;
        if saved.requires_grad {
            saved.scored = Some(ScoredTargets {
                targets: targets.to_vec(),
                order,
                hidden_grads,
                temperature: dist.temperature,
            });
        }
        Ok(in_order)
    }

    /// Computes the gradient of Σ logprob_grads\[i\] · log_prob(targets\[i\]) with respect to the
    /// final hidden states, and writes it to `d`, `[rows, hidden]` in bf16.
    pub(super) fn log_probs_backward(
        &self,
        scored: &ScoredTargets,
        logprob_grads: &[f32],
        (d, rows): (u64, usize),
    ) -> Result<()> {
        let gpu = &*self.gpu;
        let logprob_grads = scored
            .order
            .iter()
            .map(|target| logprob_grads[*target] / scored.temperature);
        let mut starts = vec![0; rows + 1];
        for target in &scored.targets {
            starts[target.row as usize + 1] += 1;
        }
        for row in 0..rows {
            starts[row + 1] += starts[row];
        }
        let logprob_grads = Buffer::from_slice(gpu, &logprob_grads.collect::<Vec<f32>>())?;
        let (starts, hidden) = (
            Buffer::<i32>::from_slice(gpu, &starts)?,
            self.config.hidden_size,
        );
        let arguments: [&dyn Argument; 5] = [
            &scored.hidden_grads.at(0),
            &logprob_grads.at(0),
            &starts.at(0),
            &d,
            &(hidden as i32),
        ];
        gpu.launch("token_logprobs_backward", [rows, 1, 1], 128, &arguments)
    }
}

/// Multiplies the logit gradients by the LM head, which gives the gradients of the hidden states.
fn lm_head_backward(
    pass: &mut CudaPass<'_>,
    output: &CudaLinear,
    rows: usize,
    gradients: u64,
    hidden_grads: u64,
) -> Result<()> {
    let (vocab, hidden) = (output.out_features, output.in_features);
    let chunk_rows = pass.matmuls.rows_per_chunk(output, 0);
    for first in (0..vocab).step_by(chunk_rows) {
        let count = chunk_rows.min(vocab - first);
        let (w, w_stride) = (pass.matmuls).bf16_weights(pass.gpu, output, (first, count), 0)?;
        let shape = MatmulShape {
            rows,
            in_features: count,
            out_features: hidden,
            strides: [w_stride, gradient_stride(vocab), hidden],
            transposed: [true, false],
            out: if first == 0 {
                OutputMode::F32
            } else {
                OutputMode::AccumulateF32
            },
        };
        let operands = MatmulOperands::new(w, bf16_at(gradients, first), hidden_grads);
        pass.matmuls.run(pass.gpu, shape, operands)?;
    }
    Ok(())
}
