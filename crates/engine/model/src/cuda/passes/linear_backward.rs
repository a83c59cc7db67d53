//! The backward pass of a linear layer with fused LoRA.
//!
//! The layer's input is `[x, t]` with t = dropout(x) Aᵀ, and its weights are `[W, s B]`. From the
//! output gradient dy, one matmul gives `[dx, u] = dy [W, s B]`. Then dx += dropout(u A),
//! dA = uᵀ dropout(x), and dBᵀ = s tᵀ dy. Frozen weights get no gradient.

use tina_model_files::Result;

use super::{backward::Backward, training::Activations};
use crate::cuda::{
    CudaLayer,
    ops::{
        activation::ActAndMulBackward,
        bf16_at,
        lora_backward::{LoraBackwardArgs, LoraDropoutBackward},
        matmul::{MatmulOperands, MatmulShape, OutputMode},
    },
    weights::DOWN,
};

/// A view of a row-major bf16 matrix on the GPU.
#[derive(Clone, Copy)]
struct Matrix {
    address: u64,
    columns: usize,
    stride: usize,
}

impl Matrix {
    fn contiguous(address: u64, columns: usize) -> Self {
        Self {
            address,
            columns,
            stride: columns,
        }
    }

    fn narrow(self, first: usize, columns: usize) -> Self {
        Self {
            address: bf16_at(self.address, first),
            columns,
            ..self
        }
    }
}

/// Where the x of dA = uᵀ x is.
#[derive(Clone, Copy)]
enum LoraInput {
    /// All modules have this same input.
    Shared(Matrix),
    /// A kernel has written each module's input to the buffer `masked_x`.
    Masked,
}

impl Backward<'_, '_> {
    /// Backpropagates `dy` into the buffer `dx`, and computes the layer's LoRA gradients. `input` is
    /// the address of `[x, t]`. Returns the number of LoRA columns that follow each row of `dx`.
    pub(crate) fn linear(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        input: u64,
        dy: u64,
    ) -> Result<usize> {
        let in_features = layer.linears[which].in_features;
        let (lora_a, lora_cols) = self.pass.lora_a(layer, which);
        let dx = self.input_gradient(layer, which, dy)?;
        if lora_cols == 0 {
            return Ok(0);
        }

        let input = Matrix::contiguous(input, in_features + lora_cols);
        let x = if self.pass.lora_dropout(layer, which).is_active() {
            let args = self.lora_backward_args(layer, which);
            LoraDropoutBackward {
                x: input.address,
                args,
            }
            .launch(self.pass.gpu)?;
            LoraInput::Masked
        } else {
            let u = dx.narrow(in_features, lora_cols);
            let a = Matrix::contiguous(lora_a, in_features);
            self.matmul(u, a, dx, OutputMode::AccumulateBf16)?;
            LoraInput::Shared(input.narrow(0, in_features))
        };

        let t = input.narrow(in_features, lora_cols);
        self.lora_gradients(layer, which, x, t, dy)?;
        Ok(lora_cols)
    }

    /// Backpropagates `dy` through `down_proj` and the gated activation, and overwrites the saved
    /// `gate_up` with its gradient.
    pub(crate) fn down_proj_and_activation(
        &mut self,
        layer: &CudaLayer,
        saved: &Activations,
        dy: u64,
    ) -> Result<()> {
        self.input_gradient(layer, DOWN, dy)?;

        let args = self.lora_backward_args(layer, DOWN);
        ActAndMulBackward {
            gate_up: saved.gate_up,
            args,
        }
        .launch(self.pass.gpu, self.pass.config.activation)?;

        let (_, lora_cols) = self.pass.lora_a(layer, DOWN);
        let t = Matrix::contiguous(saved.down_lora, lora_cols);
        self.lora_gradients(layer, DOWN, LoraInput::Masked, t, dy)
    }

    /// Computes `[dx, u] = dy [W, s B]`.
    fn input_gradient(&mut self, layer: &CudaLayer, which: usize, dy: u64) -> Result<Matrix> {
        let linear = &layer.linears[which];
        let (_, lora_cols) = self.pass.lora_a(layer, which);
        let columns = linear.in_features + lora_cols;
        let all_rows = (0, linear.out_features);
        let matmuls = &self.pass.matmuls;
        let (address, stride) = matmuls.bf16_weights(self.pass.gpu, linear, all_rows, lora_cols)?;
        let weights = Matrix {
            address,
            columns,
            stride,
        };

        let dy = Matrix::contiguous(dy, linear.out_features);
        let dx = Matrix::contiguous(self.at.dx, columns);
        self.matmul(dy, weights, dx, OutputMode::Bf16)?;
        Ok(dx)
    }

    fn lora_backward_args(&self, layer: &CudaLayer, which: usize) -> LoraBackwardArgs {
        let (lora_a, lora_cols) = self.pass.lora_a(layer, which);
        LoraBackwardArgs {
            dx: self.at.dx,
            lora_a,
            masked_x: self.at.masked_x,
            rows: self.pass.step.rows as i32,
            in_features: layer.linears[which].in_features as i32,
            lora_cols: lora_cols as i32,
            dropout: self.pass.lora_dropout(layer, which),
        }
    }

    /// Computes dA and dBᵀ for each module of a fused layer.
    fn lora_gradients(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        input: LoraInput,
        t: Matrix,
        dy: u64,
    ) -> Result<()> {
        let Some(adapter) = self.pass.adapter else {
            return Ok(());
        };
        let in_features = layer.linears[which].in_features;
        let dx = Matrix::contiguous(self.at.dx, in_features + t.columns);
        let dy = Matrix::contiguous(dy, layer.linears[which].out_features);
        let dropout_scale = self.pass.lora_dropout(layer, which).scale;

        for (index, pair) in adapter.pairs(layer.index, which).iter().enumerate() {
            let x = match input {
                LoraInput::Shared(x) => x,
                LoraInput::Masked => {
                    let offset = index * self.pass.step.rows * in_features;
                    Matrix::contiguous(bf16_at(self.at.masked_x, offset), in_features)
                }
            };
            let u = dx.narrow(in_features + pair.column, pair.rank);
            self.weight_gradient(u, x, dropout_scale, pair.parameter)?;

            let t = t.narrow(pair.column, pair.rank);
            let dy = dy.narrow(pair.first, pair.out_features);
            let b_offset = pair.parameter + pair.rank * in_features;
            self.weight_gradient(t, dy, self.scale, b_offset)?;
        }
        Ok(())
    }

    /// Computes y = x W.
    fn matmul(&mut self, x: Matrix, w: Matrix, y: Matrix, out: OutputMode) -> Result<()> {
        let shape = MatmulShape {
            rows: self.pass.step.rows,
            in_features: x.columns,
            out_features: w.columns,
            strides: [w.stride, x.stride, y.stride],
            transposed: [true, false],
            out,
        };
        let operands = MatmulOperands::new(w.address, x.address, y.address);
        self.pass.matmuls.run(self.pass.gpu, shape, operands)
    }

    /// Writes `scale` · thinᵀ wide, which sums over the tokens, to the gradients from `offset` on.
    fn weight_gradient(
        &mut self,
        thin: Matrix,
        wide: Matrix,
        scale: f32,
        offset: usize,
    ) -> Result<()> {
        let shape = MatmulShape {
            rows: thin.columns,
            in_features: self.pass.step.rows,
            out_features: wide.columns,
            strides: [wide.stride, thin.stride, wide.columns],
            transposed: [true, true],
            out: OutputMode::F32,
        };
        let operands = MatmulOperands {
            scale,
            ..MatmulOperands::new(wide.address, thin.address, self.gradients.at(offset))
        };
        self.pass.matmuls.run(self.pass.gpu, shape, operands)
    }
}
