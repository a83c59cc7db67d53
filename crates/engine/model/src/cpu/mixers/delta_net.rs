//! Gated DeltaNet, the linear attention of Qwen3.5, forward and backward on a CPU.
//!
//! Queries, keys and values go through a short convolution, and each head's queries and keys are
//! L2-normalized. The output goes through an RMSNorm, and is multiplied by a gate.

use std::ops::Range;

use super::CpuConvolution;
use crate::cpu::{
    Activations, Attend, CpuLinear, RmsNorm, Workspace, backward::LayerBackward,
    layer::LayerForward,
};
use crate::kernels::{
    delta_net::{self, Decay, DeltaHeads, DeltaRows, gates, gates_backward, previous_rows},
    matmul::{Addend, Epilogue, matmul},
    memory::resize_buffer,
    rows::{self, Activation::Silu},
};
use tina_model_files::{
    Result,
    lora::LoraModule::{K, Q, V},
};

/// The weights of a DeltaNet layer, except for the projections that LoRA adapts.
#[derive(Debug)]
pub(crate) struct CpuDeltaNet {
    pub(crate) heads: DeltaHeads,
    /// The range of a sequence's recurrent state that holds this layer's heads, and their saved inputs.
    pub(crate) states: Range<usize>,
    /// The convolutions of queries, keys and values.
    pub(crate) convolutions: [CpuConvolution; 3],
    /// The projection for the output gate (`in_proj_z`).
    pub(crate) output_gate: CpuLinear,
    /// The concatenated projections for the decay and beta (`in_proj_a` and `in_proj_b`).
    pub(crate) gates: CpuLinear,
    pub(crate) decay: Decay,
    /// The RMSNorm on each head's output.
    pub(crate) norm: RmsNorm,
}

impl RmsNorm {
    /// Creates an RMSNorm that scales each head to an L2 norm of `factor`.
    pub(crate) fn l2_norm(width: usize, factor: f32) -> Self {
        // RMSNorm divides by `l2_norm/√width`, so the weight is divided by √width to leave a plain
        // L2 normalization.
        let scale = factor / (width as f32).sqrt();
        Self {
            weight: vec![scale; width],
            eps: 1e-6 / width as f32,
        }
    }
}

impl LayerForward<'_> {
    /// Runs DeltaNet on the outputs of its projections, and writes the result to `a.attn_output`.
    pub(crate) fn delta_net(
        &self,
        net: &CpuDeltaNet,
        a: &mut Activations,
        attend: &mut dyn Attend,
        heads: &mut Vec<f32>,
    ) {
        let parts = [
            (&self.layer.norms.q, &a.raw_q, &mut a.q),
            (&self.layer.norms.k, &a.raw_k, &mut a.k),
            (&None, &a.raw_v, &mut a.v),
        ];
        for (convolution, (norm, raw, out)) in net.convolutions.iter().zip(parts) {
            match norm {
                None => attend.convolve(convolution, raw, out),
                Some(norm) => {
                    attend.convolve(convolution, raw, heads);
                    norm.run(heads, out);
                }
            }
        }
        resize_buffer(&mut a.gates, a.gate_inputs.len());
        gates(&net.decay, &a.gate_inputs, &mut a.gates);

        let mut result = std::mem::take(&mut a.ungated);
        resize_buffer(&mut result, a.v.len());
        attend.run_delta_net(&net.states, net.rows(a), &mut result);
        a.ungated = result;
        net.norm.run(&a.ungated, heads);
        resize_buffer(&mut a.attn_output, a.v.len());
        rows::gate_mul(Silu, &a.output_gate, heads, &mut a.attn_output, None);
    }
}

impl CpuDeltaNet {
    fn rows<'a>(&self, a: &'a Activations) -> DeltaRows<'a> {
        DeltaRows {
            heads: self.heads,
            q: &a.q,
            k: &a.k,
            v: &a.v,
            gates: &a.gates,
        }
    }
}

impl LayerBackward<'_> {
    /// Backpropagates `back.attn_output` through DeltaNet into `back.normed`.
    pub(crate) fn delta_net(&mut self, net: &CpuDeltaNet, w: &mut Workspace) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        net.norm.run(&a.ungated, &mut w.inner);
        resize_buffer(&mut back.gate, a.attn_output.len());
        resize_buffer(&mut back.up, a.attn_output.len());
        let (d_gate, d_normed) = (&mut back.gate, &mut back.up);
        let (gate, d_result) = (&a.output_gate, &mut back.attn_output);
        rows::gate_mul_backward(Silu, gate, &w.inner, d_result, d_gate, d_normed);
        net.norm.run_backward(&a.ungated, d_normed, d_result);

        resize_buffer(&mut back.q, a.q.len());
        resize_buffer(&mut back.k, a.k.len());
        resize_buffer(&mut back.v, a.v.len());
        resize_buffer(&mut back.gates, a.gates.len());
        let d_rows = [&mut back.q, &mut back.k, &mut back.v, &mut back.gates].map(|d| &mut d[..]);
        delta_net::backward(net.rows(a), self.segments, d_result, d_rows);

        // The projections for the output gate and for the decay and beta have no LoRA.
        let d_inputs = &mut back.temp;
        resize_buffer(d_inputs, a.gates.len());
        gates_backward(&net.decay, &a.gate_inputs, &a.gates, &back.gates, d_inputs);
        resize_buffer(&mut back.normed, a.input.len());
        for (linear, d, add) in [
            (&net.output_gate, &*d_gate, Addend::Nothing),
            (&net.gates, &*d_inputs, Addend::Out),
        ] {
            let weight = linear.for_gradients(&mut w.scratch.weight);
            let d = self
                .model
                .operand(d, weight.inner(), &mut w.scratch.operand);
            let then = Epilogue {
                add,
                ..Epilogue::default()
            };
            matmul(d.rows, weight, &mut back.normed, then);
        }

        self.convolutions_backward(net, w)
    }

    /// Backpropagates through the Q, K and V convolutions and projections, and adds the result to
    /// `back.normed`.
    fn convolutions_backward(&mut self, net: &CpuDeltaNet, w: &mut Workspace) -> Result<()> {
        let (layer, a, back) = (self.layer, self.activations, &mut w.back);
        layer.norms.input.run(&a.input, &mut w.normed);
        let previous = previous_rows(self.segments);
        let parts = [
            (Q, &layer.norms.q, &a.raw_q, &mut back.q),
            (K, &layer.norms.k, &a.raw_k, &mut back.k),
            (V, &None, &a.raw_v, &mut back.v),
        ];
        for (convolution, (module, norm, raw, d)) in net.convolutions.iter().zip(parts) {
            let kernel = &convolution.kernel;
            if let Some(norm) = norm {
                resize_buffer(&mut w.inner, raw.len());
                kernel.forward(raw, &previous, &mut w.inner);
                norm.run_backward(&w.inner, d, &mut back.temp);
                std::mem::swap(d, &mut back.temp);
            }
            resize_buffer(&mut back.temp, raw.len());
            kernel.backward(raw, &previous, d, &mut back.temp);
            let (x, d_x) = (&w.normed, &mut back.normed);
            self.linear(module, x, &back.temp, Addend::Out, d_x, &mut w.scratch)?;
        }
        Ok(())
    }
}
