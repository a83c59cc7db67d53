//! Per-layer embeddings on a CPU: each token's input for every layer, and the block that adds it to the
//! residual stream after the MLP.

use tina_model_files::{
    Result,
    config::Activation,
    lora::LoraModule::{PerLayerGate, PerLayerProjection},
};

use super::{
    Activations, CpuModel, Workspace, backward::LayerBackward, layer::LayerForward, resize_buffer,
};
use crate::kernels::{matmul::Addend, rows, task_size::for_each_row_block};

impl CpuModel {
    /// Computes the per-layer embeddings of `tokens`, `[rows, layers, per_layer_input_size]`, from their
    /// ordinary embeddings. `out` is left empty if the model has none.
    pub(super) fn embed_per_layer(
        &self,
        tokens: &[u32],
        embeddings: &[f32],
        out: &mut Vec<f32>,
        w: &mut Workspace,
    ) {
        let Some(per_layer) = &self.per_layer else {
            return;
        };
        let projection = &per_layer.projection;
        let x = self.operand(
            embeddings,
            projection.forward.inner(),
            &mut w.scratch.operand,
        );
        projection.project(x, &mut w.inner);
        per_layer.norm.run(&w.inner, out);

        let width = per_layer.table.width();
        for_each_row_block(vec![out], tokens.len(), |rows, blocks| {
            let mut stored = vec![0.0; width];
            for (row, token) in blocks[0].chunks_exact_mut(width).zip(&tokens[rows]) {
                per_layer.table.read_row(*token as usize, &mut stored);
                for (value, stored) in row.iter_mut().zip(&stored) {
                    *value += per_layer.table_scale * stored;
                }
            }
        });
    }
}

impl LayerForward<'_> {
    /// Adds the layer's gated embedding to `a.post_mlp_residual`, and writes the sum to `out`.
    pub(super) fn add_per_layer_input(
        &self,
        a: &mut Activations,
        out: &mut Vec<f32>,
        w: &mut Workspace,
    ) -> Result<()> {
        let (model, buffer) = (self.model, &mut w.scratch.operand);
        let gate = &self.layer.linears[PerLayerGate].forward;
        let width = gate.columns();
        let of_tokens = self
            .inputs
            .per_layer
            .chunks_exact(model.layers.len() * width);
        resize_buffer(&mut a.per_layer_input, of_tokens.len() * width);
        for (own, all) in a.per_layer_input.chunks_exact_mut(width).zip(of_tokens) {
            own.copy_from_slice(&all[self.index * width..][..width]);
        }

        let x = model.operand(&a.post_mlp_residual, gate.inner(), buffer);
        self.linear(
            PerLayerGate,
            x,
            &mut a.lora_hidden,
            Addend::Nothing,
            &mut a.per_layer_gate,
        )?;
        gated_input(a, &mut w.inner);
        let x = model.operand(&w.inner, width, buffer);
        let (residual, result) = (&a.post_mlp_residual, &mut a.results[2]);
        self.linear_onto(
            PerLayerProjection,
            x,
            &mut a.lora_hidden,
            residual,
            result,
            out,
        )
    }
}

impl LayerBackward<'_> {
    /// Turns `d` into the gradient of `post_mlp_residual`. The embedding itself is frozen.
    pub(super) fn per_layer_input(&mut self, d: &mut Vec<f32>, w: &mut Workspace) -> Result<()> {
        let Some(norm) = &self.layer.norms.results[2] else {
            return Ok(());
        };
        let (a, back, scratch) = (self.activations, &mut w.back, &mut w.scratch);
        norm.run_backward(&a.results[2], d, &mut back.temp);
        gated_input(a, &mut w.inner);
        let d_inner = &mut back.inner;
        self.linear(
            PerLayerProjection,
            &w.inner,
            &back.temp,
            Addend::Nothing,
            d_inner,
            scratch,
        )?;

        let (gate, input) = (&a.per_layer_gate, &a.per_layer_input);
        resize_buffer(&mut back.gate, gate.len());
        resize_buffer(&mut back.up, gate.len());
        rows::gate_mul_backward(
            Activation::Gelu,
            gate,
            input,
            d_inner,
            &mut back.gate,
            &mut back.up,
        );
        self.linear(
            PerLayerGate,
            &a.post_mlp_residual,
            &back.gate,
            Addend::Out,
            d,
            scratch,
        )
    }
}

fn gated_input(a: &Activations, out: &mut Vec<f32>) {
    resize_buffer(out, a.per_layer_gate.len());
    rows::gate_mul(
        Activation::Gelu,
        &a.per_layer_gate,
        &a.per_layer_input,
        out,
        None,
    );
}
