//! The backward pass of one decoder layer on a CPU, computed from its saved activations.
//!
//! Gradients flow through the MLP, attention, and the Q, K and V projections. Frozen weights get no
//! gradient, and LoRA gradients are accumulated over micro-batches.

use super::{
    Activations, CpuLayer, CpuMixer, CpuModel, KeysAndValues, LayerLora, RmsNorm, RopeAngles,
    Workspace, resize_buffer,
};
use crate::{
    gradients::LayerGradients,
    kernels::{attention::Segment, elementwise, matmul::Addend, rows},
};
use tina_model_files::{Result, lora::LoraModule};

/// The inputs of one layer's backward pass.
pub(crate) struct LayerBackward<'a> {
    pub(crate) model: &'a CpuModel,
    pub(crate) layer: &'a CpuLayer,
    pub(crate) activations: &'a Activations,
    pub(super) lora: LayerLora<'a>,
    /// The accumulator to which the layer's LoRA gradients are added.
    pub(super) sums: &'a mut LayerGradients,
    /// The RoPE angles, with one entry for each RoPE configuration of the model.
    pub(crate) rope: &'a [RopeAngles],
    pub(crate) segments: &'a [Segment],
    /// The keys and values of each of [`ModelConfig::kv_sources`](crate::ModelConfig::kv_sources).
    pub(crate) shared_kv: &'a [KeysAndValues],
    /// The tolerance of gradient filtering, which is off at 0.
    pub(super) gradient_filter: f32,
}

impl RmsNorm {
    /// Computes the gradient of the RMSNorm's input `x` from `d`, the gradient of its output.
    pub(crate) fn run_backward(&self, x: &[f32], d: &[f32], d_x: &mut Vec<f32>) {
        resize_buffer(d_x, x.len());
        rows::rms_norm_backward(x, &self.weight, self.eps, d, d_x);
    }
}

impl LayerBackward<'_> {
    /// Replaces `d`, the gradient of the layer's output `[rows, hidden]`, with that of its input.
    pub(super) fn run(&mut self, d: &mut Vec<f32>, w: &mut Workspace) -> Result<()> {
        if let Some(scalar) = self.layer.norms.scalar {
            elementwise::scale(d, scalar);
        }
        self.per_layer_input(d, w)?;
        self.mlp(d, w)?;
        self.output(w)?;
        let (layer, a) = (self.layer, self.activations);
        match &layer.mixer {
            CpuMixer::Attention(attention) => self.attention(attention, w)?,
            CpuMixer::DeltaNet(net) => self.delta_net(net, w)?,
            CpuMixer::Convolution(convolution) => self.gated_convolution(convolution, w)?,
        }
        layer.norms.input.run_backward(&a.input, &w.back.normed, d);
        elementwise::add(d, &w.back.post_attn_residual);
        Ok(())
    }

    /// Backpropagates `back.post_attn_residual` through `o_proj` into `back.attn_output`.
    fn output(&mut self, w: &mut Workspace) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        let mut d = &back.post_attn_residual;
        if let Some(norm) = &self.layer.norms.results[0] {
            norm.run_backward(&a.results[0], d, &mut back.temp);
            d = &back.temp;
        }
        let (d_x, scratch) = (&mut back.attn_output, &mut w.scratch);
        self.linear(
            LoraModule::O,
            &a.attn_output,
            d,
            Addend::Nothing,
            d_x,
            scratch,
        )
    }
}
