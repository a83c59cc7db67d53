//! Short convolutions over the last few tokens, forward and backward. They come before a delta net, or replace
//! attention together with two gates.

use std::ops::Range;

use crate::cpu::{
    Activations, Attend, Operand, Workspace, backward::LayerBackward, layer::LayerForward,
};
use crate::kernels::{
    delta_net::{Convolution, previous_rows},
    elementwise::multiply,
    matmul::Add,
    memory::sized,
};
use tina_model_files::{
    Result,
    lora::LoraModule::{K, Q, V},
};

/// A convolution, and the place of its last inputs.
#[derive(Debug)]
pub(crate) struct CpuConvolution {
    pub(crate) kernel: Convolution,
    /// The place of the last inputs in a sequence's state.
    pub(crate) inputs: Range<usize>,
}

impl LayerForward<'_> {
    /// Computes C ∗ convolution(B ∗ x) of the normed rows into `a.mixed`. B, C and x have the places of queries, keys
    /// and values.
    pub(crate) fn gated_convolution(
        &self,
        convolution: &CpuConvolution,
        x: Operand<'_>,
        a: &mut Activations,
        attend: &mut dyn Attend,
    ) -> Result<()> {
        self.linear(Q, x, &mut a.lora_hidden, Add::Nothing, &mut a.raw_q)?;
        self.linear(K, x, &mut a.lora_hidden, Add::Nothing, &mut a.raw_k)?;
        self.linear(V, x, &mut a.lora_hidden, Add::Nothing, &mut a.raw_v)?;
        sized(&mut a.v, a.raw_v.len());
        multiply(&a.raw_q, &a.raw_v, &mut a.v);
        attend.convolve(convolution, &a.v, &mut a.ungated);
        sized(&mut a.attn_output, a.v.len());
        multiply(&a.raw_k, &a.ungated, &mut a.attn_output);
        Ok(())
    }
}

impl LayerBackward<'_> {
    /// Computes the gradient of the layer's normed input, `back.normed`, from that of the result, `back.mixed`.
    pub(crate) fn gated_convolution(
        &mut self,
        convolution: &CpuConvolution,
        w: &mut Workspace,
    ) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        for buffer in [&mut back.q, &mut back.k, &mut back.v, &mut back.temp] {
            sized(buffer, a.v.len());
        }
        multiply(&back.attn_output, &a.ungated, &mut back.k);
        multiply(&back.attn_output, &a.raw_k, &mut back.q);
        let (kernel, previous) = (&convolution.kernel, previous_rows(self.segments));
        kernel.backward(&a.v, &previous, &mut back.q, &mut back.temp);
        multiply(&back.temp, &a.raw_v, &mut back.q);
        multiply(&back.temp, &a.raw_q, &mut back.v);

        self.layer.norms.input.run(&a.input, &mut w.normed);
        let (x, d_x, scratch) = (&w.normed, &mut back.normed, &mut w.scratch);
        self.linear(Q, x, &back.q, Add::Nothing, d_x, scratch)?;
        self.linear(K, x, &back.k, Add::Out, d_x, scratch)?;
        self.linear(V, x, &back.v, Add::Out, d_x, scratch)
    }
}
