//! Sampling passes on a GPU, which mix prefill chunks with decoding sequences. Training uses the
//! same forward pass.
//!
//! A decode step takes nine kernel launches per layer. The residual stream h stays in f32. The
//! kernel before each matmul writes the matmul's input, with the LoRA columns `x Aᵀ` after x.
//! Decode-only passes are captured as CUDA graphs.

use std::{
    ops::Range,
    sync::{Arc, Weak},
};

use super::{
    CudaAdapter, CudaLayer, CudaLinear, CudaModel, CudaPages, GpuState, RowRequest, Weights,
    backward::bf16_at,
    dropout::{CudaDropout, LoraDropout},
    gpu::{Argument, Buffer, Gpu},
    matmul::{MatmulOperands, MatmulShape, Matmuls, OutputMode},
    token_sampling::{self, PassOutput},
    weights::{CudaWeights, DOWN, GATE_UP, OUT, QKV},
    workspace::Step,
};
use crate::{adapter::Adapter, cuda::mixers::CudaMixer, kernels::attention::Span, lock};
use tina_model_files::{
    Result,
    config::{Activation, ModelConfig},
};

/// A thread block that writes a matmul's input handles `BLOCK_ROWS` rows and `BLOCK_COLUMNS` columns.
pub(super) const BLOCK_ROWS: usize = 16;
pub(super) const BLOCK_COLUMNS: usize = 256;
/// The number of keys that one thread block handles in decode attention. Longer sequences are split
/// across several blocks (split-KV).
pub(super) const SPLIT_KEYS: usize = 256;

/// The input buffer of a matmul. It mirrors the struct `LinearInput` in `linear_input.cuh`.
#[repr(C)]
pub(crate) struct LinearInput {
    x: u64,
    a: u64,
    lora_partials: u64,
    counters: u64,
    pub(crate) rows: i32,
    pub(crate) in_features: i32,
    pub(crate) lora_cols: i32,
    dropout: LoraDropout,
}

impl LinearInput {
    /// Returns a view of a range of rows. With dropout, it must start at row 0, as the masks do.
    pub(crate) fn part(&self, rows: Range<usize>) -> Self {
        let stride = (self.in_features + self.lora_cols) as usize;
        Self {
            x: bf16_at(self.x, rows.start * stride),
            rows: rows.len() as i32,
            ..*self
        }
    }
}

// SAFETY: `LinearInput` is `repr(C)`, with the same fields in the same order as `LinearInput` in
// `linear_input.cuh`.
unsafe impl Argument for LinearInput {}

pub(crate) struct PassRows<'a> {
    pub(crate) tokens: &'a [u32],
    /// The indices of the rows for which logits are computed.
    pub(crate) wanted: &'a [usize],
    /// For each of the last `requests.len()` rows in `wanted`, whether to sample a token or compute
    /// a given token's log-prob.
    pub(crate) requests: &'a [RowRequest],
    /// The address of each sequence's state, if the model has recurrent layers.
    pub(crate) states: &'a [u64],
    /// The number of sequences at the end of the pass that decode although they may have several
    /// rows, which are draft tokens.
    pub(crate) drafting: usize,
}

/// The context for the kernel launches of a pass.
pub(crate) struct CudaPass<'a> {
    pub(crate) gpu: &'a Gpu,
    pub(crate) config: &'a ModelConfig,
    /// The address of the first layer's KV pages, and the byte offset from one layer to the next.
    pub(crate) pages: [u64; 2],
    pub(super) adapter: Option<&'a CudaAdapter>,
    pub(crate) step: Step,
    pub(super) dropout: Option<&'a CudaDropout>,
    pub(super) matmuls: &'a mut Matmuls,
    /// The maximum number of rows for which a quantized matmul dequantizes its weights in
    /// registers.
    pub(super) max_fused_dequant_rows: usize,
}

impl CudaModel {
    /// Runs all layers on the tokens of `spans`, and passes the output to `take`.
    pub(crate) fn run<T>(
        &self,
        pages: &CudaPages,
        spans: &[Span<'_>],
        rows: &PassRows<'_>,
        adapter: Option<&Adapter>,
        take: impl FnOnce(&PassOutput<'_>) -> Result<T>,
    ) -> Result<T> {
        let adapter = adapter
            .map(|a| super::prepare_adapter(&self.gpu, a, &self.config))
            .transpose()?;
        let state = &mut *lock(&self.state);
        let gpu = &*self.gpu;
        if let Some(adapter) = &adapter {
            state.load_adapter(gpu, adapter)?;
        }
        let lora_cols = adapter.as_ref().map_or(0, |adapter| adapter.widest());
        state.matmuls.clear_plans_if_full();
        let step = state.work.step(self, pages, spans, rows, lora_cols)?;
        let mut pass = CudaPass {
            gpu,
            config: &self.config,
            pages: [pages.layer(0), pages.layer(1) - pages.layer(0)],
            adapter: adapter.as_deref(),
            step,
            dropout: None,
            matmuls: &mut state.matmuls,
            // Using one kernel for any number of rows keeps sampling batch-invariant.
            max_fused_dequant_rows: usize::MAX,
        };
        let weights = &state.weights;
        if step.decoding == step.rows {
            let key = (step, pages.layer(0), adapter.is_some());
            state.graphs.run([gpu, &state.capture_gpu], key, |gpu| {
                pass.gpu = gpu;
                pass.run(weights)
            })?;
        } else {
            pass.run(weights)?;
        }
        let at = [step.at.requests, step.at.logits, step.at.sampled];
        token_sampling::resample_constrained(gpu, rows, at, self.config.vocab_size)?;
        take(&state.work.output(self.config.vocab_size)?)
    }
}

impl GpuState {
    /// Fuses an adapter into the frozen weights, unless it is already the current one.
    pub(super) fn load_adapter(&mut self, gpu: &Gpu, adapter: &Arc<CudaAdapter>) -> Result<()> {
        if self.adapter.as_ptr() != Arc::as_ptr(adapter) {
            self.adapter = Weak::new();
            self.graphs.clear();
            adapter.load_adapter(gpu, &mut self.weights.layers)?;
            let layers = &self.weights.layers;
            self.matmuls.reserve(gpu, layers, adapter.widest())?;
            self.adapter = Arc::downgrade(adapter);
        }
        Ok(())
    }
}

impl CudaPass<'_> {
    /// Launches the whole pass, from the embedding look-up to token sampling.
    fn run(&mut self, weights: &Weights) -> Result<()> {
        let (Step { wanted, at, .. }, output) = (self.step, weights.output());
        self.embed(&weights.embedding)?;
        for layer in &weights.layers {
            self.layer(layer)?;
        }
        let rows = self.matmul_input(wanted, weights.embedding.in_features, (0, 0));
        self.norm((at.h, at.wanted), &weights.norm, rows)?;
        self.matmul(output, wanted, 0, [at.x, 0, at.logits], OutputMode::F32)?;
        token_sampling::launch(
            self.gpu,
            wanted,
            [at.requests, at.sampled],
            output.out_features,
        )
    }

    /// Writes the token embeddings to the residual stream h.
    pub(super) fn embed(&self, embedding: &CudaLinear) -> Result<()> {
        let (at, rows, scale) = (&self.step.at, self.step.rows, self.config.embedding_scale());
        let table = match &embedding.weights {
            CudaWeights::Bf16 { values, .. } => values.at(0),
            CudaWeights::Blocks(blocks) => {
                return blocks.embed(self.gpu, rows, [at.tokens, at.h], scale);
            }
        };
        let hidden = embedding.in_features as i32;
        let arguments: [&dyn Argument; 5] = [&at.tokens, &table, &at.h, &hidden, &scale];
        self.gpu.launch("embedding", [rows, 1, 1], 128, &arguments)
    }

    /// Runs one decoder layer. The residual stream is read from `h`, written to
    /// `post_attn_residual` after attention, and to `next` after the MLP. When sampling, all three
    /// are the same buffer.
    pub(super) fn layer(&mut self, layer: &CudaLayer) -> Result<()> {
        let at = self.step.at;
        self.layer_before_down_proj(layer)?;
        self.add_to_residual(layer, DOWN, [at.x, at.post_attn_residual, at.next])
    }

    /// Recomputes the activations of a checkpointed layer. The backward pass needs the output of
    /// `down_proj` only if a norm follows it.
    pub(super) fn recompute_layer(&mut self, layer: &CudaLayer) -> Result<()> {
        if self.output_norm(layer, DOWN).is_some() {
            return self.layer(layer);
        }
        self.layer_before_down_proj(layer)
    }

    fn layer_before_down_proj(&mut self, layer: &CudaLayer) -> Result<()> {
        let at = self.step.at;
        self.norm((at.h, 0), &layer.input_norm, self.linear_input(layer, QKV))?;
        self.linear(layer, QKV, [at.x, 0, at.qkv], OutputMode::F32)?;

        let attn_output = LinearInput {
            x: at.attn_output,
            ..self.linear_input(layer, OUT)
        };
        match &layer.mixer {
            CudaMixer::Attention(attention) => self.attention(attention, layer, attn_output)?,
            CudaMixer::Recurrent(recurrent) => {
                self.recurrent(recurrent, layer.linears[QKV].out_features, attn_output)?;
            }
        }
        self.add_to_residual(layer, OUT, [at.attn_output, at.h, at.post_attn_residual])?;

        let normed = self.linear_input(layer, GATE_UP);
        self.norm((at.post_attn_residual, 0), &layer.post_norm, normed)?;
        self.linear(layer, GATE_UP, [at.x, 0, at.gate_up], OutputMode::Bf16)?;
        self.activate(layer)
    }

    /// Computes act(gate) * up (SwiGLU or GeGLU), which is the input of `down_proj`.
    fn activate(&self, layer: &CudaLayer) -> Result<()> {
        let at = &self.step.at;
        let kernel = match self.config.activation {
            Activation::Silu => "silu_and_mul",
            Activation::Gelu => "gelu_and_mul",
        };
        self.write_linear_input(kernel, self.linear_input(layer, DOWN), &[&at.gate_up])?;

        let (_, lora_cols) = self.lora_a(layer, DOWN);
        if at.down_lora == 0 || lora_cols == 0 {
            return Ok(());
        }
        let in_features = layer.linears[DOWN].in_features;
        let source = (bf16_at(at.x, in_features), in_features + lora_cols);
        self.gpu
            .copy_columns(source, (at.down_lora, lora_cols), lora_cols, self.step.rows)
    }

    /// Adds the output of a projection to the residual stream, through an output norm if the layer
    /// has one. `x` is the GPU address of the projection's input, and `residual` and `next` are those
    /// of the residual stream before and after the addition.
    fn add_to_residual(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        [x, residual, next]: [u64; 3],
    ) -> Result<()> {
        let Some((norm, result)) = self.output_norm(layer, which) else {
            return self.linear(layer, which, [x, residual, next], OutputMode::AccumulateF32);
        };
        self.linear(layer, which, [x, 0, result], OutputMode::F32)?;
        let (rows, hidden) = (self.step.rows, norm.len());
        let arguments: [&dyn Argument; 7] = [
            &result,
            &norm.at(0),
            &self.config.rms_eps,
            &residual,
            &next,
            &(rows as i32),
            &(hidden as i32),
        ];
        let grid = [rows.div_ceil(4), 1, 1];
        self.gpu.launch("rms_norm_residual", grid, 128, &arguments)
    }

    /// Returns the weight of a projection's output norm (Gemma), and the address of that norm's
    /// input.
    pub(super) fn output_norm<'l>(
        &self,
        layer: &'l CudaLayer,
        which: usize,
    ) -> Option<(&'l Buffer<f32>, u64)> {
        let half = which / 2;
        let norm = layer.output_norms[half].as_ref()?;
        Some((norm, self.step.at.results[half]))
    }

    /// Returns the address and row count of the stacked LoRA A matrices of a fused linear layer.
    /// Without an adapter both are 0.
    pub(super) fn lora_a(&self, layer: &CudaLayer, which: usize) -> (u64, usize) {
        self.adapter
            .map_or((0, 0), |a| a.lora_a(layer.index, which))
    }

    /// Returns the input buffer of one of a layer's matmuls.
    pub(super) fn linear_input(&self, layer: &CudaLayer, which: usize) -> LinearInput {
        let lora_cols = self.lora_a(layer, which);
        LinearInput {
            dropout: self.lora_dropout(layer, which),
            ..self.matmul_input(self.step.rows, layer.linears[which].in_features, lora_cols)
        }
    }

    /// Runs a fused linear layer whose input is already written. `at` has the addresses of x, of
    /// the residual to add, and of y.
    fn linear(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        at: [u64; 3],
        out: OutputMode,
    ) -> Result<()> {
        let lora_cols = self.lora_a(layer, which).1;
        self.matmul(&layer.linears[which], self.step.rows, lora_cols, at, out)
    }

    /// Describes a matmul input x `[rows, in_features]`, in which each row is followed by `lora_cols`
    /// columns of x Aᵀ.
    pub(super) fn matmul_input(
        &self,
        rows: usize,
        in_features: usize,
        (a, lora_cols): (u64, usize),
    ) -> LinearInput {
        let at = &self.step.at;
        LinearInput {
            x: at.x,
            a,
            lora_partials: at.lora_partials,
            counters: at.counters,
            rows: rows as i32,
            in_features: in_features as i32,
            lora_cols: lora_cols as i32,
            dropout: LoraDropout::NO_MODULES,
        }
    }

    /// Launches a kernel whose output is the input of the next matmul.
    pub(crate) fn write_linear_input(
        &self,
        kernel: &str,
        out: LinearInput,
        arguments: &[&dyn Argument],
    ) -> Result<()> {
        let (rows, in_features) = (out.rows as usize, out.in_features as usize);
        let grid = [
            in_features.div_ceil(BLOCK_COLUMNS),
            rows.div_ceil(BLOCK_ROWS),
            1,
        ];
        let arguments = [arguments, &[&out]].concat();
        self.gpu.launch(kernel, grid, 256, &arguments)
    }

    /// Applies RMSNorm to rows of the residual stream h. `which` is the GPU address of a list of
    /// row indices, or 0 to normalize all rows.
    pub(super) fn norm(
        &self,
        (h, which): (u64, u64),
        weight: &Buffer<f32>,
        out: LinearInput,
    ) -> Result<()> {
        let eps = self.config.stream_eps();
        self.write_linear_input("rms_norm", out, &[&h, &which, &weight.at(0), &eps])
    }

    /// Computes y = x Wᵀ. The three GPU addresses are the input x, the residual to add, and the
    /// output y.
    pub(super) fn matmul(
        &mut self,
        linear: &CudaLinear,
        rows: usize,
        lora_cols: usize,
        [x, residual, y]: [u64; 3],
        out: OutputMode,
    ) -> Result<()> {
        if let CudaWeights::Blocks(blocks) = &linear.weights
            && rows <= self.max_fused_dequant_rows
        {
            return blocks.matmul(self.gpu, (rows, lora_cols), [x, residual, y], out);
        }
        let (in_features, out_features) = (linear.in_features + lora_cols, linear.out_features);
        let chunk_rows = self.matmuls.rows_per_chunk(linear, lora_cols);
        for first in (0..out_features).step_by(chunk_rows) {
            let count = chunk_rows.min(out_features - first);
            let (w, stride) =
                (self.matmuls).bf16_weights(self.gpu, linear, (first, count), lora_cols)?;
            let shape = MatmulShape {
                rows,
                in_features,
                out_features: count,
                strides: [stride, in_features, out_features],
                transposed: [false; 2],
                out,
            };
            let [residual, y] = [residual, y].map(|start| start + (first * out.size()) as u64);
            let operands = MatmulOperands {
                residual,
                ..MatmulOperands::new(w, x, y)
            };
            self.matmuls.run(self.gpu, shape, operands)?;
        }
        Ok(())
    }
}
