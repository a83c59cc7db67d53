//! Short causal convolutions, forward and backward. They precede DeltaNet in Qwen3.5, and replace
//! attention in LFM2, where they have two gates.

use std::ops::Range;

use crate::cpu::{Activations, Attend, Workspace, backward::LayerBackward};
use crate::kernels::{
    delta_net::{Convolution, previous_rows},
    elementwise::multiply,
    matmul::Addend,
    memory::resize_buffer,
};
use tina_model_files::{
    Result,
    lora::LoraModule::{K, Q, V},
};

/// A short causal convolution, and the location of its state.
#[derive(Debug)]
pub(crate) struct CpuConvolution {
    pub(crate) kernel: Convolution,
    /// The range of a sequence's recurrent state that holds the convolution's last inputs.
    pub(crate) inputs: Range<usize>,
}

impl CpuConvolution {
    /// Computes LFM2's C ∗ convolution(B ∗ x) into `a.attn_output`. B, C and x use the projections
    /// and buffers of Q, K and V.
    pub(crate) fn mix_gated(&self, a: &mut Activations, attend: &mut dyn Attend) {
        resize_buffer(&mut a.v, a.raw_v.len());
        multiply(&a.raw_q, &a.raw_v, &mut a.v);
        attend.convolve(self, &a.v, &mut a.ungated);
        resize_buffer(&mut a.attn_output, a.v.len());
        multiply(&a.raw_k, &a.ungated, &mut a.attn_output);
    }
}

impl LayerBackward<'_> {
    /// Backpropagates `back.attn_output` through the gated convolution into `back.normed`.
    pub(crate) fn gated_convolution(
        &mut self,
        convolution: &CpuConvolution,
        w: &mut Workspace,
    ) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        for buffer in [&mut back.q, &mut back.k, &mut back.v, &mut back.temp] {
            resize_buffer(buffer, a.v.len());
        }
        multiply(&back.attn_output, &a.ungated, &mut back.k);
        multiply(&back.attn_output, &a.raw_k, &mut back.q);
        let (kernel, previous) = (&convolution.kernel, previous_rows(self.segments));
        kernel.backward(&a.v, &previous, &mut back.q, &mut back.temp);
        multiply(&back.temp, &a.raw_v, &mut back.q);
        multiply(&back.temp, &a.raw_q, &mut back.v);

        self.layer.norms.input.run(&a.input, &mut w.normed);
        let (x, d_x, scratch) = (&w.normed, &mut back.normed, &mut w.scratch);
        self.linear(Q, x, &back.q, Addend::Nothing, d_x, scratch)?;
        self.linear(K, x, &back.k, Addend::Out, d_x, scratch)?;
        self.linear(V, x, &back.v, Addend::Out, d_x, scratch)
    }
}
