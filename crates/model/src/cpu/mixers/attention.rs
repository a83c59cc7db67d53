//! Self-attention on a CPU, forward and backward: the Q, K and V projections, QK-norm and RoPE.

use crate::attention::Attention;
use crate::cpu::{
    Activations, Attend, Operand, Workspace,
    backward::LayerBackward,
    layer::{LayerForward, Output},
};
use crate::kernels::{
    attention::{self, AttentionRows},
    matmul::{self, Addend},
    memory::resize_buffer,
    rows,
    task_size::for_each_row_block,
};
use crate::rotary::RopeAngles;
use tina_model_files::{
    Result,
    lora::LoraModule::{K, Q, V},
};

impl LayerForward<'_> {
    /// Computes self-attention from the normalized input `x` into `a.attn_output`.
    pub(crate) fn attention(
        &self,
        attention: &Attention,
        x: Operand<'_>,
        a: &mut Activations,
        attend: &mut dyn Attend,
        joined: &mut Vec<f32>,
    ) -> Result<()> {
        let (layer, rope) = (self.layer, &self.rope[attention.rotation]);

        let q = match layer.norms.q {
            Some(_) => &mut a.raw_q,
            None => &mut a.q,
        };
        let k = match layer.norms.k {
            Some(_) => &mut a.raw_k,
            None => &mut a.k,
        };
        let projected = if attention.gated {
            &mut *joined
        } else {
            &mut *q
        };
        let outputs = [
            Output::of(Q, projected),
            Output::of(K, k),
            Output::of(V, &mut a.v),
        ];
        self.linears(x, &mut a.lora_hidden, outputs)?;
        if attention.gated {
            resize_buffer(q, joined.len() / 2);
            resize_buffer(&mut a.output_gate, joined.len() / 2);
            rows::split_pairs(joined, self.model.heads.width, q, &mut a.output_gate);
        }
        if let Some(norm) = &layer.norms.q {
            norm.run(&a.raw_q, &mut a.q);
        }
        if let Some(norm) = &layer.norms.k {
            norm.run(&a.raw_k, &mut a.k);
        }
        self.rotate_and_round(rope, a);

        resize_buffer(&mut a.attn_output, a.q.len());
        attend.attend(attention, a)?;
        if attention.gated {
            std::mem::swap(&mut a.attn_output, &mut a.ungated);
            resize_buffer(&mut a.attn_output, a.q.len());
            rows::sigmoid_mul(&a.output_gate, &a.ungated, &mut a.attn_output);
        }
        Ok(())
    }

    /// Applies RoPE to the queries and keys, and rounds the keys and values as the KV cache does.
    fn rotate_and_round(&self, rope: &RopeAngles, a: &mut Activations) {
        let (model, dtype) = (self.model, self.model.kv_dtype());
        let matrices = vec![&mut a.q[..], &mut a.k[..], &mut a.v[..]];
        for_each_row_block(matrices, rope.keys.rows, |rows, blocks| {
            if let [q, k, v] = blocks {
                model.apply_rope_to_rows(q, rope.queries(), rows.clone(), 1.0);
                model.apply_rope_to_rows(k, &rope.keys, rows, 1.0);
                dtype.round(k);
                dtype.round(v);
            }
        });
    }
}

impl LayerBackward<'_> {
    /// Backpropagates `back.attn_output` through attention into `back.normed`, the gradient of the
    /// normalized input.
    pub(crate) fn attention(&mut self, attention: &Attention, w: &mut Workspace) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        let mut result = &a.attn_output;
        if attention.gated {
            result = &a.ungated;
            std::mem::swap(&mut back.attn_output, &mut back.temp);
            resize_buffer(&mut back.attn_output, result.len());
            resize_buffer(&mut back.gate, result.len());
            let (gate, d) = (&a.output_gate, &back.temp);
            rows::sigmoid_mul_backward(gate, result, d, &mut back.gate, &mut back.attn_output);
        }
        resize_buffer(&mut back.q, a.q.len());
        resize_buffer(&mut back.k, a.k.len());
        resize_buffer(&mut back.v, a.v.len());
        let rows = AttentionRows {
            heads: self.model.heads,
            q: &a.q,
            k: &a.k,
            v: &a.v,
            segments: self.segments,
            window: attention.window,
        };
        let gradients = [&mut back.q, &mut back.k, &mut back.v].map(|d| &mut d[..]);
        let unit = matmul::unit_of(self.model.format);
        attention::backward(unit, rows, result, &a.stats, &back.attn_output, gradients);
        self.projections(attention, w)
    }

    /// Backpropagates through RoPE, QK-norm and the Q, K and V projections.
    fn projections(&mut self, attention: &Attention, w: &mut Workspace) -> Result<()> {
        let (layer, a, back) = (self.layer, self.activations, &mut w.back);
        layer.norms.input.run(&a.input, &mut w.normed);
        let rope = &self.rope[attention.rotation];
        self.model.apply_rope(&mut back.q, rope.queries(), -1.0);
        if let Some(norm) = &layer.norms.q {
            norm.run_backward(&a.raw_q, &back.q, &mut back.temp);
            std::mem::swap(&mut back.q, &mut back.temp);
        }
        let mut d = &back.q;
        if attention.gated {
            resize_buffer(&mut w.inner, 2 * back.q.len());
            rows::join_pairs(&back.q, &back.gate, self.model.heads.width, &mut w.inner);
            d = &w.inner;
        }
        let (x, d_x, scratch) = (&w.normed, &mut back.normed, &mut w.scratch);
        self.linear(Q, x, d, Addend::Nothing, d_x, scratch)?;

        self.model.apply_rope(&mut back.k, &rope.keys, -1.0);
        if let Some(norm) = &layer.norms.k {
            norm.run_backward(&a.raw_k, &back.k, &mut back.temp);
            std::mem::swap(&mut back.k, &mut back.temp);
        }
        self.linear(K, x, &back.k, Addend::Out, d_x, scratch)?;
        self.linear(V, x, &back.v, Addend::Out, d_x, scratch)
    }
}
