//! The layers of training, and of sampling unless it uses `sliced`.
//!
//! The residual stream h stays in f32. The kernel before each matmul writes the matmul's input, with
//! the LoRA columns `x Aᵀ` after x.

use tina_model_files::{Result, config::ModelConfig};

use super::{
    dropout::CudaDropout, mixers::CudaMixer, vocabulary::gradient_stride, workspace::Step,
};
use crate::{
    cuda::{
        CudaAdapter, CudaLayer, CudaLinear, Weights,
        driver::{Buffer, Gpu, address},
        ops::{
            activation::ActAndMul,
            bf16_at,
            copy::copy_columns,
            embedding::Embedding,
            linear_input::{LinearInput, LoraDropout},
            matmul::{MatmulOperands, MatmulShape, Matmuls, OutputMode},
            rms_norm::{RmsNorm, RmsNormResidual},
            softcap::Softcap,
        },
        weights::{CudaWeights, DOWN, GATE_UP, OUT, QKV},
    },
    kernels::attention::Span,
};

/// The number of keys that the rows of a pass attend to, in all, without a sliding window. Only the
/// workbench's figures depend on it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attended {
    pub(crate) prefill: usize,
    pub(crate) decoding: usize,
}

impl Attended {
    pub(crate) fn in_spans(spans: &[Span<'_>], prefill_rows: usize) -> Self {
        let mut attended = Self::default();
        for span in spans {
            let keys = span.len * span.first + span.len * (span.len + 1) / 2;
            if span.start < prefill_rows {
                attended.prefill += keys;
            } else {
                attended.decoding += keys;
            }
        }
        attended
    }
}

/// The context for the kernel launches of a pass.
pub(crate) struct CudaPass<'a> {
    pub(crate) gpu: &'a Gpu,
    pub(crate) config: &'a ModelConfig,
    pub(crate) adapter: Option<&'a CudaAdapter>,
    pub(crate) step: Step,
    pub(crate) attended: Attended,
    pub(crate) dropout: Option<&'a CudaDropout>,
    /// See [`Gpu::uses_sliced_matmul`].
    pub(crate) is_sliced: bool,
    /// Whether this is a training pass with `packed_attention`.
    pub(crate) is_packed: bool,
    pub(crate) matmuls: &'a mut Matmuls,
    /// The maximum number of rows for which a quantized matmul dequantizes its weights in
    /// registers.
    pub(crate) max_fused_dequant_rows: usize,
}

impl CudaPass<'_> {
    /// Writes the token embeddings to the residual stream h, and computes the per-layer embeddings.
    pub(crate) fn embed(&mut self, weights: &Weights) -> Result<()> {
        self.embed_tokens(&weights.embedding)?;
        match &weights.per_layer {
            Some(per_layer) => self.embed_per_layer(per_layer),
            None => Ok(()),
        }
    }

    /// Computes the logits of `rows` rows of x. With softcapping, `slopes` gets its derivative, unless it
    /// is 0.
    pub(crate) fn logits(
        &mut self,
        weights: &Weights,
        rows: usize,
        logits: u64,
        slopes: u64,
    ) -> Result<()> {
        self.project_without_lora(weights.output(), rows, logits)?;
        let Some(cap) = self.config.logit_softcap else {
            return Ok(());
        };
        Softcap {
            logits,
            cap,
            slopes,
            vocab_size: self.config.vocab_size as i32,
            stride: gradient_stride(self.config.vocab_size) as i32,
        }
        .launch(self.gpu, rows)
    }

    /// Multiplies `rows` rows of x by a matrix outside of the layers, and writes f32 to `y`.
    pub(super) fn project_without_lora(
        &mut self,
        linear: &CudaLinear,
        rows: usize,
        y: u64,
    ) -> Result<()> {
        if self.is_sliced && !self.step.is_training() && linear.is_bf16() {
            return self.multiply_in_one_slice(linear, rows, y);
        }
        self.matmul(linear, rows, 0, [self.step.at.x, 0, y], OutputMode::F32)
    }

    fn embed_tokens(&self, embedding: &CudaLinear) -> Result<()> {
        let (at, rows, scale) = (&self.step.at, self.step.rows, self.config.embedding_scale());
        let table = match &embedding.weights {
            CudaWeights::Bf16 { values, .. } => values.at(0),
            CudaWeights::Blocks(blocks) => {
                return blocks.embed(self.gpu, rows, [at.tokens, at.h], scale);
            }
        };
        Embedding {
            tokens: at.tokens,
            table,
            h: at.h,
            hidden: embedding.in_features as i32,
            scale,
        }
        .launch(self.gpu, rows)
    }

    /// Runs one decoder layer. The residual stream is read from `h`, written to
    /// `post_attn_residual` after attention, and to `next` at the end. When sampling, all three
    /// are the same buffer.
    pub(crate) fn layer(&mut self, layer: &CudaLayer) -> Result<()> {
        let at = self.step.at;
        self.layer_before_down_proj(layer)?;
        if layer.has_per_layer_input() {
            self.add_to_residual(
                layer,
                DOWN,
                [at.x, at.post_attn_residual, at.post_mlp_residual],
            )?;
            self.add_per_layer_input(layer)?;
        } else {
            self.add_to_residual(layer, DOWN, [at.x, at.post_attn_residual, at.next])?;
        }
        self.apply_scalar(layer, at.next, 0)
    }

    /// Recomputes the activations of a checkpointed layer. The backward pass needs the output of
    /// `down_proj` only if a norm or a per-layer embedding follows it.
    pub(crate) fn recompute_layer(&mut self, layer: &CudaLayer) -> Result<()> {
        if self.output_norm(layer, DOWN).is_some() || layer.has_per_layer_input() {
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
        self.mix_tokens(layer, attn_output)?;
        self.add_to_residual(layer, OUT, [at.attn_output, at.h, at.post_attn_residual])?;

        let normed = self.linear_input(layer, GATE_UP);
        self.norm((at.post_attn_residual, 0), &layer.post_norm, normed)?;
        self.linear(layer, GATE_UP, [at.x, 0, at.gate_up], OutputMode::Bf16)?;
        self.activate(layer)
    }

    /// Runs attention or the recurrent layer on the output of the QKV projection.
    pub(crate) fn mix_tokens(&self, layer: &CudaLayer, out: LinearInput) -> Result<()> {
        match &layer.mixer {
            CudaMixer::Attention(attention) => self.attention(attention, layer, out),
            CudaMixer::Recurrent(recurrent) => {
                self.recurrent(recurrent, layer.linears[QKV].out_features, out)
            }
        }
    }

    /// Computes act(gate) * up (SwiGLU or GeGLU), which is the input of `down_proj`.
    fn activate(&self, layer: &CudaLayer) -> Result<()> {
        let at = &self.step.at;
        let out = self.linear_input(layer, DOWN);
        ActAndMul {
            gate_up: at.gate_up,
            out,
        }
        .launch(self.gpu, self.config.activation)?;

        let (_, lora_cols) = self.lora_a(layer, DOWN);
        if at.down_lora == 0 || lora_cols == 0 {
            return Ok(());
        }
        let in_features = layer.linears[DOWN].in_features;
        let source = (bf16_at(at.x, in_features), in_features + lora_cols);
        copy_columns(
            self.gpu,
            source,
            (at.down_lora, lora_cols),
            lora_cols,
            self.step.rows,
        )
    }

    /// Adds the output of a projection to the residual stream, through an output norm if the layer
    /// has one. `x` is the GPU address of the projection's input, and `residual` and `next` are those
    /// of the residual stream before and after the addition.
    pub(super) fn add_to_residual(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        [x, residual, next]: [u64; 3],
    ) -> Result<()> {
        let Some((norm, result)) = self.output_norm(layer, which) else {
            return self.linear(layer, which, [x, residual, next], OutputMode::AccumulateF32);
        };
        self.linear(layer, which, [x, 0, result], OutputMode::F32)?;
        self.add_normed(norm, [result, residual, next])
    }

    /// Adds the normalized `result` of a projection to the residual stream (Gemma).
    pub(crate) fn add_normed(
        &self,
        norm: &Buffer<f32>,
        [result, residual, next]: [u64; 3],
    ) -> Result<()> {
        RmsNormResidual {
            x: result,
            weight: norm.at(0),
            eps: self.config.rms_eps,
            residual,
            y: next,
            rows: self.step.rows as i32,
            hidden: norm.len() as i32,
        }
        .launch(self.gpu)
    }

    /// Returns the weight of a projection's output norm (Gemma), and the address of that norm's
    /// input.
    pub(crate) fn output_norm<'l>(
        &self,
        layer: &'l CudaLayer,
        which: usize,
    ) -> Option<(&'l Buffer<f32>, u64)> {
        let block = which / 2;
        let norm = layer.output_norms[block].as_ref()?;
        Some((norm, self.step.at.results[block]))
    }

    /// Returns the address and row count of the stacked LoRA A matrices of a fused linear layer.
    /// Without an adapter both are 0.
    pub(crate) fn lora_a(&self, layer: &CudaLayer, which: usize) -> (u64, usize) {
        match self.adapter {
            Some(adapter) => (
                address(&layer.linears[which].lora_a),
                adapter.lora_cols(layer.index, which),
            ),
            None => (0, 0),
        }
    }

    /// Returns the input buffer of one of a layer's matmuls.
    pub(crate) fn linear_input(&self, layer: &CudaLayer, which: usize) -> LinearInput {
        let lora_cols = self.lora_a(layer, which);
        LinearInput {
            dropout: self.lora_dropout(layer, which),
            ..self.matmul_input(self.step.rows, layer.linears[which].in_features, lora_cols)
        }
    }

    /// Runs a fused linear layer whose input is already written. `at` has the addresses of x, of
    /// the residual to add, and of y.
    pub(super) fn linear(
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
    pub(crate) fn matmul_input(
        &self,
        rows: usize,
        in_features: usize,
        (a, lora_cols): (u64, usize),
    ) -> LinearInput {
        let at = &self.step.at;
        LinearInput {
            x: at.x,
            lora_a: a,
            partials: at.lora_partials,
            counters: at.counters,
            rows: rows as i32,
            in_features: in_features as i32,
            lora_cols: lora_cols as i32,
            dropout: LoraDropout::NO_MODULES,
        }
    }

    /// Applies RMSNorm to rows of the residual stream h. `row_ids` is the GPU address of a list of
    /// row indices, or 0 to normalize all rows.
    pub(crate) fn norm(
        &self,
        (h, row_ids): (u64, u64),
        weight: &Buffer<f32>,
        out: LinearInput,
    ) -> Result<()> {
        let norm = RmsNorm {
            h,
            row_ids,
            weight: weight.at(0),
            eps: self.config.stream_eps(),
            out,
        };
        if self.step.is_training() {
            return norm.launch_on_whole_rows(self.gpu);
        }
        norm.launch(self.gpu)
    }

    /// Computes y = x Wᵀ. The three GPU addresses are the input x, the residual to add, and the
    /// output y.
    pub(crate) fn matmul(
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
