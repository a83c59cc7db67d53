//! Short convolutions over the last few tokens, forward and backward. They come before a delta net, or replace
//! attention together with two gates.

use std::ops::Range;

use crate::cpu::{
    Activations, Attend, CpuLayer, CpuModel, Operand, Workspace,
    backward::{LayerBackward, LayerGradients},
    layer::LayerContext,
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

impl CpuModel {
    /// Computes C ∗ convolution(B ∗ x) of the normed rows into `a.mixed`. B, C and x have the places of queries, keys
    /// and values.
    pub(crate) fn gated_convolution(
        &self,
        layer: &CpuLayer,
        convolution: &CpuConvolution,
        x: Operand<'_>,
        a: &mut Activations,
        context: &LayerContext<'_>,
        attend: &mut dyn Attend,
    ) -> Result<()> {
        let [low_q, low_k, low_v, ..] = &mut a.low;
        let linear = |module| layer.linear(module, context.lora);
        linear(Q).forward(x, low_q, Add::Nothing, &mut a.raw_q)?;
        linear(K).forward(x, low_k, Add::Nothing, &mut a.raw_k)?;
        linear(V).forward(x, low_v, Add::Nothing, &mut a.raw_v)?;
        sized(&mut a.v, a.raw_v.len());
        multiply(&a.raw_q, &a.raw_v, &mut a.v);
        attend.convolve(convolution, &a.v, &mut a.ungated);
        sized(&mut a.mixed, a.v.len());
        multiply(&a.raw_k, &a.ungated, &mut a.mixed);
        Ok(())
    }
}

impl LayerBackward<'_> {
    /// Computes the gradient of the layer's normed input, `back.normed`, from that of the result, `back.mixed`.
    pub(crate) fn gated_convolution(
        &self,
        convolution: &CpuConvolution,
        sums: &mut LayerGradients,
        w: &mut Workspace,
    ) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        for buffer in [&mut back.q, &mut back.k, &mut back.v, &mut back.turned] {
            sized(buffer, a.v.len());
        }
        multiply(&back.mixed, &a.ungated, &mut back.k);
        multiply(&back.mixed, &a.raw_k, &mut back.q);
        let (kernel, previous) = (&convolution.kernel, previous_rows(self.segments));
        kernel.backward(&a.v, &previous, &mut back.q, &mut back.turned);
        multiply(&back.turned, &a.raw_v, &mut back.q);
        multiply(&back.turned, &a.raw_q, &mut back.v);

        self.layer.input_norm.run(&a.input, &mut w.normed);
        for (module, d, add) in [
            (Q, &back.q, Add::Nothing),
            (K, &back.k, Add::Out),
            (V, &back.v, Add::Out),
        ] {
            let linear = self.linear(module, &w.normed, add);
            linear.run(d, sums, &mut w.scratch, &mut back.normed)?;
        }
        Ok(())
    }
}
