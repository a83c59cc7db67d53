//! The backward pass of a layer's MLP, for all tokens or for those that gradient filtering keeps.

use std::mem;

use super::{Activations, Workspace, backward::LayerBackward, resize_buffer};
use crate::kernels::{elementwise, matmul::Addend, row_selection::RowSelection, rows};
use tina_model_files::{
    Result,
    lora::LoraModule::{Down, Gate, Up},
};

/// Buffers for the MLP's rows that gradient filtering keeps.
#[derive(Debug, Default)]
pub(crate) struct SelectedMlpRows {
    /// Only the activations that the MLP's backward pass reads are filled.
    activations: Activations,
    d: Vec<f32>,
}

impl LayerBackward<'_> {
    /// Backpropagates through the MLP and its norms into `back.post_attn_residual`.
    pub(super) fn mlp(&mut self, d: &[f32], w: &mut Workspace) -> Result<()> {
        let mut temp = mem::take(&mut w.back.temp);
        let mut d_result = d;
        if let Some(norm) = &self.layer.norms.results[1] {
            norm.run_backward(&self.activations.results[1], d, &mut temp);
            d_result = &temp;
        }
        if self.gradient_filter == 0.0 {
            self.mlp_rows(d_result, w)?;
            elementwise::add(&mut w.back.post_attn_residual, d);
        } else {
            let selection = self.selected_mlp_rows(d_result, w)?;
            let back = &mut w.back;
            back.normed.clear();
            back.normed.reserve_exact(d.len());
            back.normed.extend_from_slice(d);
            selection.scatter_add(&back.post_attn_residual, &mut back.normed);
            mem::swap(&mut back.post_attn_residual, &mut back.normed);
        }
        w.back.temp = temp;
        Ok(())
    }

    /// Runs [`Self::mlp_rows`] on the tokens that the filter keeps for `down_proj`, and returns
    /// them. The MLP treats each token separately, so the others have no gradient anywhere in it.
    fn selected_mlp_rows(&mut self, d: &[f32], w: &mut Workspace) -> Result<RowSelection> {
        let width = self.layer.linears[Down].forward.columns();
        let selection = RowSelection::from_matrix(d, width, self.gradient_filter);
        let mut kept = mem::take(&mut w.scratch.selected_mlp);
        selection.gather(d, &mut kept.d);
        let (all, selected) = (self.activations, &mut kept.activations);
        selection.gather(&all.post_attn_residual, &mut selected.post_attn_residual);
        selection.gather(&all.gate, &mut selected.gate);
        selection.gather(&all.up, &mut selected.up);
        for module in [Gate, Up, Down] {
            let at = module as usize;
            selection.gather(&all.lora_hidden[at], &mut selected.lora_hidden[at]);
        }
        let keys = self.lora.selected_keys(&selection);
        let mut layer = LayerBackward {
            activations: &kept.activations,
            lora: self.lora.with_keys(&keys),
            sums: self.sums,
            ..*self
        };
        layer.mlp_rows(&kept.d, w)?;
        w.scratch.selected_mlp = kept;
        Ok(selection)
    }

    /// Writes the gradient of the MLP's input to `back.post_attn_residual`, without the residual
    /// connection. `d` is the gradient of the output of `down_proj`.
    fn mlp_rows(&mut self, d: &[f32], w: &mut Workspace) -> Result<()> {
        let (norm, a) = (&self.layer.norms.post_attention, self.activations);
        let (back, scratch) = (&mut w.back, &mut w.scratch);
        resize_buffer(&mut w.inner, a.gate.len());
        let activation = self.model.activation;
        rows::gate_mul(activation, &a.gate, &a.up, &mut w.inner, None);
        let d_inner = &mut back.inner;
        self.unfiltered_linear(Down, &w.inner, d, Addend::Nothing, d_inner, scratch)?;
        resize_buffer(&mut back.gate, a.gate.len());
        resize_buffer(&mut back.up, a.up.len());
        let (d_gate, d_up, d_normed) = (&mut back.gate, &mut back.up, &mut back.normed);
        rows::gate_mul_backward(activation, &a.gate, &a.up, d_inner, d_gate, d_up);
        norm.run(&a.post_attn_residual, &mut w.normed);
        self.linear(Gate, &w.normed, d_gate, Addend::Nothing, d_normed, scratch)?;
        self.linear(Up, &w.normed, d_up, Addend::Out, d_normed, scratch)?;
        let d_input = &mut back.post_attn_residual;
        norm.run_backward(&a.post_attn_residual, d_normed, d_input);
        Ok(())
    }
}
