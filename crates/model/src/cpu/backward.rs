//! The backward pass of one decoder layer on a CPU, computed from its saved activations.
//!
//! Gradients flow through the MLP, attention, and the Q, K and V projections. Frozen weights get no
//! gradient, and LoRA gradients are accumulated over micro-batches.

use super::{
    Activations, CpuLayer, CpuMixer, CpuModel, CpuRmsNorm, LayerLora, RopeAngles, Workspace,
    resize_buffer,
};
use crate::{
    adapter::{Adapter, LayerPairs, LoraPair},
    kernels::{attention::Segment, elementwise, matmul::Addend, rows},
    training::another_adapter,
};
use tina_model_files::{Result, lora::LoraModule};

/// The LoRA gradients of one layer, accumulated over micro-batches.
#[derive(Debug, Default)]
pub(crate) struct LayerGradients {
    /// The gradients of A and B for each module, in the order of [`LoraModule::ALL`].
    pub(crate) pairs: [Option<PairGradient>; 7],
}

#[derive(Debug)]
pub(crate) struct PairGradient {
    /// The gradient of A, `[rank, inner]`.
    pub(crate) a: Vec<f32>,
    /// The gradient of Bᵀ, `[rank, outer]`.
    pub(crate) b: Vec<f32>,
}

impl LayerGradients {
    /// Creates zero gradients for every layer of an adapter.
    pub(crate) fn zeros(adapter: &Adapter) -> Vec<Self> {
        let zero = |pair: &LoraPair| PairGradient {
            a: vec![0.0; pair.a.elem_count()],
            b: vec![0.0; pair.b.elem_count()],
        };
        let layer = |pairs: &LayerPairs| Self {
            pairs: std::array::from_fn(|i| pairs[i].as_ref().map(zero)),
        };
        adapter.layers.iter().map(layer).collect()
    }

    fn matrices(layers: &[Self]) -> impl Iterator<Item = &[f32]> {
        let pairs = layers.iter().flat_map(|layer| layer.pairs.iter().flatten());
        pairs.flat_map(|pair| [&pair.a[..], &pair.b[..]])
    }

    fn matrices_mut(layers: &mut [Self]) -> impl Iterator<Item = &mut [f32]> {
        let layers = layers.iter_mut();
        let pairs = layers.flat_map(|layer| layer.pairs.iter_mut().flatten());
        pairs.flat_map(|pair| [&mut pair.a[..], &mut pair.b[..]])
    }

    /// Adds `other` to `own`, element by element.
    pub(crate) fn add(own: &mut [Self], other: &[Self]) -> Result<()> {
        let shapes = |layers: &[Self]| Self::matrices(layers).map(<[f32]>::len).collect::<Vec<_>>();
        if shapes(own) != shapes(other) {
            return Err(another_adapter());
        }
        for (own, other) in Self::matrices_mut(own).zip(Self::matrices(other)) {
            elementwise::add(own, other);
        }
        Ok(())
    }

    /// Flattens the gradients of all layers into one vector.
    pub(crate) fn to_values(layers: &[Self]) -> Vec<f32> {
        let count = Self::matrices(layers).map(<[f32]>::len).sum();
        let mut values = Vec::with_capacity(count);
        Self::matrices(layers).for_each(|matrix| values.extend_from_slice(matrix));
        values
    }

    /// Overwrites the gradients from a flat vector, which must have the length of
    /// [`Self::to_values`].
    pub(crate) fn fill(layers: &mut [Self], values: &[f32]) {
        let mut rest = values;
        for matrix in Self::matrices_mut(layers) {
            let (own, after) = rest.split_at(matrix.len());
            matrix.copy_from_slice(own);
            rest = after;
        }
    }
}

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
    /// The tolerance of gradient filtering, which is off at 0.
    pub(super) gradient_filter: f32,
}

impl CpuRmsNorm {
    /// Computes the gradient of the RMSNorm's input `x` from `d`, the gradient of its output.
    pub(crate) fn run_backward(&self, x: &[f32], d: &[f32], d_x: &mut Vec<f32>) {
        resize_buffer(d_x, x.len());
        rows::rms_norm_backward(x, &self.weight, self.eps, d, d_x);
    }
}

impl LayerBackward<'_> {
    /// Replaces `d`, the gradient of the layer's output `[rows, hidden]`, with that of its input.
    pub(super) fn run(&mut self, d: &mut Vec<f32>, w: &mut Workspace) -> Result<()> {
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
