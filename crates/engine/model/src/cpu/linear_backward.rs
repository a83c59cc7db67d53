//! The backward pass of a linear layer with LoRA, for all tokens or for those that gradient
//! filtering keeps.

use std::mem;

use super::{Scratch, backward::LayerBackward, resize_buffer};
use crate::{
    dropout::DropMask,
    kernels::{
        elementwise,
        matmul::{Addend, Epilogue, LoraGradient, LoraTerm, lora_gradients, matmul, matmul_scaled},
        row_selection::RowSelection,
    },
};
use tina_model_files::{Result, lora::LoraModule};

/// The tokens for which a linear layer's gradients are computed. Each matrix has a row per token.
struct LinearRows<'a> {
    /// The layer's input.
    x: &'a [f32],
    /// The gradient of the layer's output.
    d: &'a [f32],
    lora_hidden: &'a [f32],
    mask: Option<DropMask<'a>>,
}

/// Buffers for the rows that gradient filtering keeps.
#[derive(Debug, Default)]
pub(crate) struct SelectedRows {
    x: Vec<f32>,
    d: Vec<f32>,
    lora_hidden: Vec<f32>,
    d_x: Vec<f32>,
}

impl LayerBackward<'_> {
    /// Backpropagates through a linear layer with LoRA. `d` is the gradient of its output, and
    /// `d_x` receives the gradient of its input x, `[rows, inner]`, plus `add`.
    pub(crate) fn linear(
        &mut self,
        module: LoraModule,
        x: &[f32],
        d: &[f32],
        add: Addend<'_>,
        d_x: &mut Vec<f32>,
        scratch: &mut Scratch,
    ) -> Result<()> {
        if self.gradient_filter == 0.0 {
            return self.unfiltered_linear(module, x, d, add, d_x, scratch);
        }

        let lora_hidden = &self.activations.lora_hidden[module as usize];
        let width = self.layer.linears[module].forward.columns();
        let selection = RowSelection::from_matrix(d, width, self.gradient_filter);
        let mut kept = mem::take(&mut scratch.selected);
        selection.gather(x, &mut kept.x);
        selection.gather(d, &mut kept.d);
        selection.gather(lora_hidden, &mut kept.lora_hidden);
        let keys = self.lora.selected_keys(&selection);
        let rows = LinearRows {
            x: &kept.x,
            d: &kept.d,
            lora_hidden: &kept.lora_hidden,
            mask: self.lora.with_keys(&keys).mask(module),
        };
        self.linear_rows(module, rows, Addend::Nothing, &mut kept.d_x, scratch)?;

        resize_buffer(d_x, x.len());
        match add {
            Addend::Nothing => d_x.fill(0.0),
            Addend::Rows(rows) => d_x.copy_from_slice(rows),
            Addend::Out => {}
        }
        selection.scatter_add(&kept.d_x, d_x);
        scratch.selected = kept;
        Ok(())
    }

    /// Does the same as [`Self::linear`], but without gradient filtering.
    pub(super) fn unfiltered_linear(
        &mut self,
        module: LoraModule,
        x: &[f32],
        d: &[f32],
        add: Addend<'_>,
        d_x: &mut Vec<f32>,
        scratch: &mut Scratch,
    ) -> Result<()> {
        let rows = LinearRows {
            x,
            d,
            lora_hidden: &self.activations.lora_hidden[module as usize],
            mask: self.lora.mask(module),
        };
        self.linear_rows(module, rows, add, d_x, scratch)
    }

    /// Let s be the LoRA scale, `u = s dY B` and `t = s dropout(x) Aᵀ`. The gradients are then `dB
    /// = dYᵀ t`, `dA = uᵀ dropout(x)` and `dx = dY W + dropout(u A)`.
    fn linear_rows(
        &mut self,
        module: LoraModule,
        rows: LinearRows<'_>,
        add: Addend<'_>,
        d_x: &mut Vec<f32>,
        scratch: &mut Scratch,
    ) -> Result<()> {
        let LinearRows {
            x,
            d,
            lora_hidden,
            mask,
        } = rows;
        let linear = &self.layer.linears[module];
        let inner = linear.forward.inner();
        resize_buffer(d_x, x.len());
        let w = linear.for_gradients(&mut scratch.weight);
        let operand = self.model.operand(d, w.inner(), &mut scratch.operand);
        let then = Epilogue {
            add,
            ..Epilogue::default()
        };
        let sums = self.sums.pairs[module as usize].as_mut();
        let Some((pair, sums)) = self.lora.pair(module).zip(sums) else {
            matmul(operand.rows, w, d_x, then);
            return Ok(());
        };
        let (rank, packed) = (pair.rank(), pair.packed_backward()?);
        let u = &mut scratch.lora_hidden_grad;
        resize_buffer(u, x.len() / inner * rank);
        operand.multiply_by(vec![(&packed.b, u)], self.lora.scale);
        let dropped_out = mask.as_ref().map(|mask| mask.apply(x, inner));
        let gradient = |u, x, out| LoraGradient {
            u,
            rank,
            x,
            scale: 1.0,
            out,
        };
        lora_gradients(&mut [
            gradient(lora_hidden, d, &mut sums.b),
            gradient(u, dropped_out.as_deref().unwrap_or(x), &mut sums.a),
        ]);
        drop(dropped_out);
        match mask {
            None => {
                let lora = Some(LoraTerm {
                    lora_hidden: u,
                    stride: rank,
                    b: &packed.a,
                });
                matmul(operand.rows, w, d_x, Epilogue { lora, ..then });
            }
            Some(mask) => {
                matmul(operand.rows, w, d_x, then);
                let mut through = vec![0f32; d_x.len()];
                matmul_scaled(u, &packed.a, &mut through, 1.0);
                elementwise::add(d_x, &mask.apply(&through, inner));
            }
        }
        Ok(())
    }
}
