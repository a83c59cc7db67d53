//! Log-probs over the vocabulary. They are computed in chunks of targets, so the logits of a whole
//! pass are never in memory at once.
//!
//! The gradient of a log-prob with respect to its hidden state doesn't depend on the loss. It is
//! therefore computed from the same logits, and the backward pass only scales it.

use std::ops::Range;

use half::bf16;

use crate::cuda::{
    CudaLinear, CudaModel, GpuState, Weights,
    driver::{Buffer, Gpu, resize_buffer},
    ops::matmul::{MatmulOperands, MatmulShape, OutputMode},
    ops::{
        bf16_at,
        logprobs::{TokenLogprobs, TokenLogprobsBackward},
        softcap::SoftcapBackward,
    },
    passes::forward::CudaPass,
    passes::token_sampling::mask_logits,
    passes::training::{Arena, CudaActivations, Scored, SharedBuffers, Widths},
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
    pub(crate) order: Vec<usize>,
    /// The gradients of the log-probs with respect to the hidden states, multiplied by the
    /// temperature. The shape is `[targets, hidden]`, sorted like `order`.
    pub(crate) hidden_grads: Buffer<f32>,
    pub(crate) temperature: f32,
}

pub(crate) struct LogitBuffers {
    /// The hidden states in bf16.
    x: u64,
    pub(crate) logits: u64,
    /// Gradients with respect to the logits, bf16, `[targets, gradient_stride]`.
    pub(crate) gradients: u64,
    /// The derivatives of softcapping in the same layout, or 0 if they aren't needed.
    slopes: u64,
}

impl LogitBuffers {
    fn new(arena: &mut Arena, config: &ModelConfig, rows: usize) -> Self {
        Self {
            x: arena.take::<bf16>(rows * config.hidden_size),
            logits: arena.take::<f32>(rows * config.vocab_size),
            gradients: arena.take::<bf16>(rows * gradient_stride(config.vocab_size)),
            slopes: match config.logit_softcap {
                Some(_) => arena.take::<bf16>(rows * gradient_stride(config.vocab_size)),
                None => 0,
            },
        }
    }

    fn bytes(config: &ModelConfig, rows: usize) -> usize {
        Arena::measure(|arena| Self::new(arena, config, rows))
    }
}

/// Every chunk reads the whole LM head, so chunks are as large as the pass's idle memory allows.
pub(crate) fn chunk_rows(config: &ModelConfig, scratch_bytes: usize) -> usize {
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
pub(crate) fn gradient_stride(vocab: usize) -> usize {
    vocab.next_multiple_of(8)
}

/// The targets of a pass on the GPU, sorted by row. A chunk is a range of this order.
pub(crate) struct SortedTargets<'a> {
    /// The original index of each target.
    pub(crate) order: Vec<usize>,
    /// The tokens that a grammar allows, in the original order.
    allowed: &'a [AllowedTokens],
    /// The rows of all targets, followed by their tokens.
    inputs: Buffer<i32>,
    /// The log-prob and the entropy of each target, `[targets, 2]`.
    found: Buffer<f32>,
}

impl<'a> SortedTargets<'a> {
    pub(crate) fn new(gpu: &Gpu, targets: &[Target], allowed: &'a [AllowedTokens]) -> Result<Self> {
        let mut order: Vec<usize> = (0..targets.len()).collect();
        order.sort_by_key(|target| targets[*target].row);

        let rows = order.iter().map(|target| targets[*target].row as i32);
        let tokens = order.iter().map(|target| targets[*target].token as i32);
        let inputs: Vec<i32> = rows.chain(tokens).collect();
        Ok(Self {
            allowed,
            inputs: Buffer::from_slice(gpu, &inputs)?,
            found: Buffer::new(gpu, 2 * order.len())?,
            order,
        })
    }

    pub(crate) fn chunks(&self, size: usize) -> impl Iterator<Item = Range<usize>> {
        let all = self.order.len();
        let firsts = (0..all).step_by(size);
        firsts.map(move |first| first..all.min(first + size))
    }

    /// Reads the log-probs and entropies, and restores the targets' original order.
    pub(crate) fn read_scores(&self) -> Result<Vec<TokenLogProb>> {
        let mut values = vec![0.0; 2 * self.order.len()];
        self.found.read(0, &mut values)?;
        let mut in_order = vec![TokenLogProb::default(); self.order.len()];
        for (target, &[logprob, entropy]) in self.order.iter().zip(values.as_chunks().0) {
            in_order[*target] = TokenLogProb { logprob, entropy };
        }
        Ok(in_order)
    }
}

/// Whether the kernel that scores targets also writes the gradients of their logits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogitGrads {
    Skip,
    Write,
}

/// The final norm and the LM head of a pass, with the buffers for one chunk of its targets.
pub(crate) struct LmHead<'a> {
    pass: CudaPass<'a>,
    weights: &'a Weights,
    targets: &'a SortedTargets<'a>,
    /// The address of the last layer's output.
    hidden_states: u64,
    pub(crate) at: LogitBuffers,
}

impl LmHead<'_> {
    /// Computes the logits of a chunk, and applies its constraints.
    pub(crate) fn compute_logits(&mut self, chunk: &Range<usize>) -> Result<()> {
        let (pass, targets) = (&mut self.pass, self.targets);
        let rows = pass.matmul_input(chunk.len(), pass.config.hidden_size, (0, 0));
        let input = (self.hidden_states, targets.inputs.at(chunk.start));
        pass.norm(input, &self.weights.norm, rows)?;
        pass.logits(self.weights, chunk.len(), self.at.logits, self.at.slopes)?;

        if targets.allowed.is_empty() {
            return Ok(());
        }
        let own = targets.order[chunk.clone()].iter();
        let allowed: Vec<_> = own.map(|target| &targets.allowed[*target]).collect();
        mask_logits(pass.gpu, self.at.logits, &allowed, pass.config.vocab_size)
    }

    /// Computes the log-probs and entropies of a chunk from its logits.
    pub(crate) fn score(
        &self,
        chunk: &Range<usize>,
        dist: &Distribution,
        grads: LogitGrads,
    ) -> Result<()> {
        let targets = self.targets;
        let vocab = self.pass.config.vocab_size;
        let gradients = match grads {
            LogitGrads::Skip => 0,
            LogitGrads::Write => self.at.gradients,
        };
        TokenLogprobs {
            logits: self.at.logits,
            temperature: dist.temperature,
            top_p: dist.top_p,
            min_p: dist.min_p,
            top_k: i32::try_from(dist.top_k).unwrap_or(i32::MAX),
            tokens: targets.inputs.at(targets.order.len() + chunk.start),
            out: targets.found.at(2 * chunk.start),
            d_logits: gradients,
            vocab_size: vocab as i32,
            stride: gradient_stride(vocab) as i32,
        }
        .launch(self.pass.gpu, chunk.len())
    }

    /// Fills the chunk's part of `hidden_grads`, `[targets, hidden]`, from the gradients of its logits.
    pub(crate) fn backward(
        &mut self,
        chunk: &Range<usize>,
        hidden_grads: &Buffer<f32>,
    ) -> Result<()> {
        let output = self.weights.output();
        if self.at.slopes != 0 {
            SoftcapBackward {
                d_logits: self.at.gradients,
                slopes: self.at.slopes,
                vocab_size: output.out_features as i32,
                stride: gradient_stride(output.out_features) as i32,
            }
            .launch(self.pass.gpu, chunk.len())?;
        }
        let own = hidden_grads.at(chunk.start * output.in_features);
        lm_head_backward(&mut self.pass, output, chunk.len(), self.at.gradients, own)
    }
}

impl CudaModel {
    /// The GPU memory in bytes that is needed to compute the log-probs of `targets` tokens.
    pub(crate) fn vocabulary_bytes(config: &ModelConfig, targets: usize) -> usize {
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

    /// Prepares the launches for chunks of up to `chunk_rows` targets.
    pub(crate) fn lm_head<'a>(
        &'a self,
        state: &'a mut GpuState,
        saved: &'a CudaActivations,
        targets: &'a SortedTargets<'a>,
        chunk_rows: usize,
    ) -> Result<LmHead<'a>> {
        let mut at = self.logit_buffers(state, &saved.work, targets.order.len().min(chunk_rows))?;
        if !saved.requires_grad {
            at.slopes = 0;
        }
        let mut pass = self.pass(saved, None, &mut state.matmuls);
        pass.step.at.x = at.x;
        Ok(LmHead {
            pass,
            weights: &state.weights,
            targets,
            hidden_states: saved.last(),
            at,
        })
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
        let dist = dist.scored();
        let sorted = SortedTargets::new(&self.gpu, targets, allowed)?;
        let grad_rows = if saved.requires_grad {
            targets.len()
        } else {
            0
        };
        let hidden_grads = Buffer::new(&self.gpu, grad_rows * self.config.hidden_size)?;

        let state = &mut *lock(&self.state);
        let chunk_rows = chunk_rows(&self.config, saved.work.scratch_bytes);
        let mut head = self.lm_head(state, saved, &sorted, chunk_rows)?;
        for chunk in sorted.chunks(chunk_rows) {
            head.compute_logits(&chunk)?;
            if saved.requires_grad {
                head.score(&chunk, &dist, LogitGrads::Write)?;
                head.backward(&chunk, &hidden_grads)?;
            } else {
                head.score(&chunk, &dist, LogitGrads::Skip)?;
            }
        }

        let scores = sorted.read_scores()?;
        if saved.requires_grad {
            saved.scored = Some(Scored::Targets(ScoredTargets {
                targets: targets.to_vec(),
                order: sorted.order,
                hidden_grads,
                temperature: dist.temperature,
            }));
        }
        Ok(scores)
    }

    /// Computes the gradient of Σ logprob_grads\[i\] · log_prob(targets\[i\]) with respect to the
    /// final hidden states, and writes it to `d`, `[rows, hidden]` in bf16.
    pub(crate) fn log_probs_backward(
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
        let starts = Buffer::<i32>::from_slice(gpu, &starts)?;
        TokenLogprobsBackward {
            hidden_grads: scored.hidden_grads.at(0),
            logprob_grads: logprob_grads.at(0),
            starts: starts.at(0),
            d,
            hidden: self.config.hidden_size as i32,
        }
        .launch(gpu, rows)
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
