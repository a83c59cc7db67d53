//! Self-attention on a CPU, forward and backward: the Q, K and V projections, QK-norm and RoPE.

use std::{mem, ops::Range};

use crate::attention::{Attention, KvSharing};
use crate::cpu::{
    Activations, Attend, KeysAndValues, Operand, Workspace,
    backward::LayerBackward,
    buffers::BackwardBuffers,
    layer::{LayerForward, Output},
};
use crate::kernels::{
    attention::{self, AttentionRows},
    elementwise,
    matmul::{self, Addend},
    memory::resize_buffer,
    rows,
    task_size::for_each_row_block,
};
use crate::rotary::{CosSin, RopeAngles};
use tina_model_files::{
    Result,
    lora::LoraModule::{K, Q, V},
};

impl Attention {
    /// Applies RoPE in place to all heads of x, which has these `rows` of the pass. A `sign` of −1
    /// applies the inverse rotation, which is the backward pass.
    fn apply_rope(&self, x: &mut [f32], angles: &CosSin, rows: Range<usize>, sign: f32) {
        if x.is_empty() {
            return;
        }
        let stride = x.len() / rows.len();
        let half = angles.cos.len() / angles.rows;
        let part = rows.start * half..rows.end * half;
        let (cos, sin) = (&angles.cos[part.clone()], &angles.sin[part]);
        rows::apply_rope_in_place(x, stride, 0..stride, cos, sin, sign, self.heads.width);
    }

    /// Computes self-attention into `a.attn_output`.
    pub(crate) fn mix(&self, a: &mut Activations, attend: &mut dyn Attend) -> Result<()> {
        resize_buffer(&mut a.attn_output, a.q.len());
        attend.attend(self, a)?;
        if self.gated {
            mem::swap(&mut a.attn_output, &mut a.ungated);
            resize_buffer(&mut a.attn_output, a.q.len());
            rows::sigmoid_mul(&a.output_gate, &a.ungated, &mut a.attn_output);
        }
        Ok(())
    }

    /// Collects the inputs of attention in a training pass.
    pub(crate) fn rows<'a>(
        &self,
        [q, k, v]: [&'a [f32]; 3],
        shared_kv: &'a [KeysAndValues],
        segments: &'a [attention::Segment],
    ) -> AttentionRows<'a> {
        let (k, v) = match self.kv_sharing {
            KvSharing::Reader(source) => (&shared_kv[source].k[..], &shared_kv[source].v[..]),
            KvSharing::Private | KvSharing::Source(_) => (k, v),
        };
        AttentionRows {
            heads: self.heads,
            q,
            k,
            v,
            segments,
            window: self.window,
        }
    }
}

impl LayerForward<'_> {
    /// Computes the queries, keys, values and output gates from the normalized input `x`.
    pub(crate) fn project_attention(
        &self,
        attention: &Attention,
        x: Operand<'_>,
        a: &mut Activations,
        joined: &mut Vec<f32>,
    ) -> Result<()> {
        let (layer, rope) = (self.layer, &self.inputs.rope[attention.rotation]);

        let q = match layer.norms.q {
            Some(_) => &mut a.raw_q,
            None => &mut a.q,
        };
        let k = match layer.norms.k {
            Some(_) => &mut a.raw_k,
            None => &mut a.k,
        };
        let v = match layer.norms.v {
            Some(_) => &mut a.raw_v,
            None => &mut a.v,
        };
        let projected = if attention.gated {
            &mut *joined
        } else {
            &mut *q
        };
        let query = Output::of(Q, projected);
        if attention.kv_sharing.is_reader() {
            k.clear();
            v.clear();
            self.linears(x, &mut a.lora_hidden, [query])?;
        } else {
            let outputs = [query, Output::of(K, k), Output::of(V, v)];
            self.linears(x, &mut a.lora_hidden, outputs)?;
        }
        if attention.gated {
            resize_buffer(q, joined.len() / 2);
            resize_buffer(&mut a.output_gate, joined.len() / 2);
            rows::split_pairs(joined, attention.heads.width, q, &mut a.output_gate);
        }
        if let Some(norm) = &layer.norms.q {
            norm.run(&a.raw_q, &mut a.q);
        }
        if let Some(norm) = &layer.norms.k {
            norm.run(&a.raw_k, &mut a.k);
        }
        if let Some(norm) = &layer.norms.v {
            norm.run(&a.raw_v, &mut a.v);
        }
        self.rotate_and_round(attention, rope, a);
        Ok(())
    }

    /// Applies RoPE to the queries and keys, and rounds the keys and values as the KV cache does.
    fn rotate_and_round(&self, attention: &Attention, rope: &RopeAngles, a: &mut Activations) {
        let dtype = self.model.kv_dtype();
        let matrices = vec![&mut a.q[..], &mut a.k[..], &mut a.v[..]];
        for_each_row_block(matrices, rope.keys.rows, |rows, blocks| {
            if let [q, k, v] = blocks {
                attention.apply_rope(q, rope.queries(), rows.clone(), 1.0);
                attention.apply_rope(k, &rope.keys, rows, 1.0);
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
            mem::swap(&mut back.attn_output, &mut back.temp);
            resize_buffer(&mut back.attn_output, result.len());
            resize_buffer(&mut back.gate, result.len());
            let (gate, d) = (&a.output_gate, &back.temp);
            rows::sigmoid_mul_backward(gate, result, d, &mut back.gate, &mut back.attn_output);
        }
        let rows = attention.rows([&a.q, &a.k, &a.v], self.shared_kv, self.segments);
        resize_buffer(&mut back.q, rows.q.len());
        resize_buffer(&mut back.k, rows.k.len());
        resize_buffer(&mut back.v, rows.v.len());
        let gradients = [&mut back.q, &mut back.k, &mut back.v].map(|d| &mut d[..]);
        let unit = matmul::unit_of(self.model.format);
        attention::backward(unit, rows, result, &a.stats, &back.attn_output, gradients);
        back.sum_shared_gradients(attention.kv_sharing);
        self.projections(attention, w)
    }

    /// Backpropagates through RoPE, QK-norm and the Q, K and V projections.
    fn projections(&mut self, attention: &Attention, w: &mut Workspace) -> Result<()> {
        let (layer, a, back) = (self.layer, self.activations, &mut w.back);
        layer.norms.input.run(&a.input, &mut w.normed);
        let rope = &self.rope[attention.rotation];
        attention.apply_rope(&mut back.q, rope.queries(), 0..rope.keys.rows, -1.0);
        if let Some(norm) = &layer.norms.q {
            norm.run_backward(&a.raw_q, &back.q, &mut back.temp);
            mem::swap(&mut back.q, &mut back.temp);
        }
        let mut d = &back.q;
        if attention.gated {
            resize_buffer(&mut w.inner, 2 * back.q.len());
            rows::join_pairs(&back.q, &back.gate, attention.heads.width, &mut w.inner);
            d = &w.inner;
        }
        let (x, d_x, scratch) = (&w.normed, &mut back.normed, &mut w.scratch);
        self.linear(Q, x, d, Addend::Nothing, d_x, scratch)?;
        if attention.kv_sharing.is_reader() {
            return Ok(());
        }

        attention.apply_rope(&mut back.k, &rope.keys, 0..rope.keys.rows, -1.0);
        if let Some(norm) = &layer.norms.k {
            norm.run_backward(&a.raw_k, &back.k, &mut back.temp);
            mem::swap(&mut back.k, &mut back.temp);
        }
        if let Some(norm) = &layer.norms.v {
            norm.run_backward(&a.raw_v, &back.v, &mut back.temp);
            mem::swap(&mut back.v, &mut back.temp);
        }
        self.linear(K, x, &back.k, Addend::Out, d_x, scratch)?;
        self.linear(V, x, &back.v, Addend::Out, d_x, scratch)
    }
}

impl BackwardBuffers {
    /// Adds a reader's `k` and `v` to the sums for its source, or these sums to the source's own.
    fn sum_shared_gradients(&mut self, sharing: KvSharing) {
        match sharing {
            KvSharing::Private => {}
            KvSharing::Reader(source) => {
                let sums = &mut self.shared_kv[source];
                elementwise::add(&mut sums.k, &self.k);
                elementwise::add(&mut sums.v, &self.v);
            }
            KvSharing::Source(own) => {
                elementwise::add(&mut self.k, &self.shared_kv[own].k);
                elementwise::add(&mut self.v, &self.shared_kv[own].v);
            }
        }
    }
}
