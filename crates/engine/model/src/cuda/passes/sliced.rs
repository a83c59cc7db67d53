//! The layers of sampling without cuBLASLt, for bf16 weights, in ten launches each:
//!
//! ```text
//! [qkv] linear_output attention merge [o] residual [gate_up] activation [down] residual
//! ```
//!
//! No block waits for another, and on Hopper each kernel fetches its weights while the previous ones
//! run. Prefill uses the same kernels, so a token has the same bits wherever it is computed.

use tina_model_files::{LoraModule, ModelConfig, ModelError, Result};

use super::forward::CudaPass;
use crate::cuda::{
    Buffer, CudaLayer, CudaLinear, Weights,
    ops::{
        bf16_at,
        linear_output::{LinearOutput, LinearOutputGated, LinearOutputResidual, Slices},
        sliced_matmul::{SlicedMatmul, SlicedMatmulArgs, slice_count},
    },
    weights::{
        CudaWeights, DOWN, GATE_UP, OUT, PER_LAYER_GATE, PER_LAYER_PROJECTION, QKV, fused_modules,
        matmul_columns,
    },
};

/// What the previous kernel has left in the buffer x for a matmul.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    Complete,
    /// The residual stream times a norm's weight. The matmul's output is multiplied by rstd.
    WithoutRstd,
    /// No kernel has normalized the residual stream yet.
    Missing,
}

/// The floats of the largest matmul's slices, for one row.
pub(crate) fn slice_floats(config: &ModelConfig, lora_cols: usize) -> usize {
    let mut most = 0;
    for layer in 0..config.layers {
        for modules in fused_modules(config) {
            let outputs = matmul_columns(config, layer, modules);
            let slices = slice_count(config.widths(layer, modules[0]).0, outputs);
            most = most.max(slices * (outputs + lora_cols));
        }
    }
    most
}

impl CudaLinear {
    pub(crate) fn is_bf16(&self) -> bool {
        matches!(self.weights, CudaWeights::Bf16 { .. })
    }

    /// Returns the arguments for x Wᵀ without LoRA.
    fn sliced_args(&self, rows: usize, x: u64, y: u64) -> Result<SlicedMatmulArgs> {
        let CudaWeights::Bf16 { values, room } = &self.weights else {
            return Err(ModelError::Unsupported(
                "slices of quantized weights".into(),
            ));
        };
        Ok(SlicedMatmulArgs {
            x,
            w: values.at(0),
            y,
            rows: rows as i32,
            in_features: self.in_features as i32,
            out_features: self.out_features as i32,
            w_stride: (self.in_features + room) as i32,
            ..SlicedMatmulArgs::default()
        })
    }
}

impl CudaPass<'_> {
    pub(crate) fn sliced_layers(&self, weights: &Weights) -> Result<()> {
        let mut input = Input::Missing;
        for (index, layer) in weights.layers.iter().enumerate() {
            let next = weights.layers.get(index + 1);
            input = self.sliced_layer(
                layer,
                input,
                next.map_or(&weights.norm, |next| &next.input_norm),
            )?;
        }
        Ok(())
    }

    /// Multiplies x by a matrix without LoRA. One slice is the whole sum.
    pub(super) fn multiply_in_one_slice(
        &self,
        linear: &CudaLinear,
        rows: usize,
        y: u64,
    ) -> Result<()> {
        let args = linear.sliced_args(rows, self.step.at.x, y)?;
        SlicedMatmul { args }.launch(self.gpu, 1)
    }

    fn sliced_layer(
        &self,
        layer: &CudaLayer,
        input: Input,
        next_norm: &Buffer<f32>,
    ) -> Result<Input> {
        let at = &self.step.at;
        self.norm_if_missing(input, &layer.input_norm)?;
        let qkv = self.multiply(layer, QKV, input)?;
        LinearOutput {
            input: qkv,
            y: at.qkv,
        }
        .launch(self.gpu)?;
        let attn_output = self.matmul_input(self.step.rows, layer.linears[OUT].in_features, (0, 0));
        self.mix_tokens(layer, attn_output)?;
        let input = self.project_and_add(layer, OUT, &layer.post_norm)?;

        self.norm_if_missing(input, &layer.post_norm)?;
        let gate_up = self.multiply(layer, GATE_UP, input)?;
        let pairs = self
            .adapter
            .map_or(&[][..], |adapter| adapter.pairs(layer.index, GATE_UP));
        let gate = pairs.iter().find(|pair| pair.module == LoraModule::Gate);
        let gate_cols = gate.map_or(0, |gate| gate.end_column() as i32);
        LinearOutputGated {
            input: gate_up,
            gate_cols,
            x: at.x,
        }
        .launch(self.gpu, self.config.activation)?;
        let mut input = self.project_and_add(layer, DOWN, next_norm)?;

        if layer.has_per_layer_input() {
            input = self.sliced_per_layer_input(layer, next_norm)?;
        }
        if layer.scalar.is_some() {
            self.apply_scalar(layer, at.h, 0)?;
            input = Input::Missing;
        }
        Ok(input)
    }

    fn sliced_per_layer_input(&self, layer: &CudaLayer, next_norm: &Buffer<f32>) -> Result<Input> {
        let input_of = |which: usize| {
            self.matmul_input(self.step.rows, layer.linears[which].in_features, (0, 0))
        };
        self.round_post_mlp_residual(input_of(PER_LAYER_GATE))?;
        LinearOutput {
            input: self.multiply(layer, PER_LAYER_GATE, Input::Complete)?,
            y: self.step.at.per_layer_gate,
        }
        .launch(self.gpu)?;
        self.gate_per_layer_input(layer, input_of(PER_LAYER_PROJECTION))?;
        self.project_and_add(layer, PER_LAYER_PROJECTION, next_norm)
    }

    /// Adds a projection of x to the residual stream. Unless a norm comes between the two, the same kernel
    /// writes the next matmul's input.
    fn project_and_add(
        &self,
        layer: &CudaLayer,
        which: usize,
        next_norm: &Buffer<f32>,
    ) -> Result<Input> {
        let at = &self.step.at;
        let input = self.multiply(layer, which, Input::Complete)?;
        let Some((norm, y)) = self.output_norm(layer, which) else {
            LinearOutputResidual {
                input,
                h: at.h,
                norm: next_norm.at(0),
                x: at.x,
                squares: at.squares,
            }
            .launch(self.gpu)?;
            return Ok(Input::WithoutRstd);
        };

        LinearOutput { input, y }.launch(self.gpu)?;
        self.add_normed(norm, [y, at.h, at.h])?;
        Ok(Input::Missing)
    }

    fn norm_if_missing(&self, input: Input, weight: &Buffer<f32>) -> Result<()> {
        if input != Input::Missing {
            return Ok(());
        }
        let out = self.matmul_input(self.step.rows, weight.len(), (0, 0));
        self.norm((self.step.at.h, 0), weight, out)
    }

    /// Multiplies x by a layer's matrix and its A, and describes the slices.
    fn multiply(&self, layer: &CudaLayer, which: usize, input: Input) -> Result<Slices> {
        let (at, linear) = (&self.step.at, &layer.linears[which]);
        let (lora_a, lora_cols) = self.lora_a(layer, which);
        let args = SlicedMatmulArgs {
            lora_a,
            lora_cols: lora_cols as i32,
            ..linear.sliced_args(self.step.rows, at.x, at.slices)?
        };
        let slices = slice_count(linear.in_features, linear.out_features);
        SlicedMatmul { args }.launch(self.gpu, slices)?;

        Ok(Slices {
            y: args.y,
            lora_b: bf16_at(args.w, linear.in_features),
            squares: match input {
                Input::Complete | Input::Missing => 0,
                Input::WithoutRstd => at.squares,
            },
            slices: slices as i32,
            rows: args.rows,
            in_features: args.in_features,
            out_features: args.out_features,
            lora_cols: args.lora_cols,
            b_stride: args.w_stride,
            eps: self.config.stream_eps(),
        })
    }
}
