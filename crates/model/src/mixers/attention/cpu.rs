//! The attention of a layer, forward and backward.

use crate::cpu::{
    Activations, Attend, CpuLayer, CpuModel, Operand, Workspace,
    backward::{LayerBackward, LayerGradients},
    layer::LayerContext,
};
use crate::kernels::{
    attention::{self, AttentionRows},
    matmul::Add,
    memory::sized,
    rows,
};
use tina_model_files::{
    Result,
    lora::LoraModule::{K, Q, V},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuAttention {
    /// The layer's index among those with attention.
    pub(crate) index: usize,
    pub(crate) rotation: usize,
    /// Whether the q projection also computes gates for the result.
    pub(crate) gated: bool,
    /// The number of tokens that a token sees, including itself.
    pub(crate) window: usize,
}

impl CpuModel {
    /// Computes attention of the normed rows `x` into `a.mixed`.
    pub(crate) fn attention(
        &self,
        layer: &CpuLayer,
        attention: &CpuAttention,
        x: Operand<'_>,
        a: &mut Activations,
        context: &LayerContext<'_>,
        attend: &mut dyn Attend,
        joined: &mut Vec<f32>,
    ) -> Result<()> {
        let [low_q, low_k, low_v, ..] = &mut a.low;
        let linear = |module| layer.linear(module, context.lora);
        let turns = &context.turns[attention.rotation];

        let projected = match layer.q_norm {
            Some(_) => &mut a.raw_q,
            None => &mut a.q,
        };
        if attention.gated {
            linear(Q).forward(x, low_q, Add::Nothing, joined)?;
            sized(projected, joined.len() / 2);
            sized(&mut a.output_gate, joined.len() / 2);
            rows::split_pairs(joined, self.heads.width, projected, &mut a.output_gate);
        } else {
            linear(Q).forward(x, low_q, Add::Nothing, projected)?;
        }
        if let Some(norm) = &layer.q_norm {
            norm.run(&a.raw_q, &mut a.q);
        }
        self.turn(&mut a.q, turns.queries(), 1.0);

        match &layer.k_norm {
            None => linear(K).forward(x, low_k, Add::Nothing, &mut a.k)?,
            Some(norm) => {
                linear(K).forward(x, low_k, Add::Nothing, &mut a.raw_k)?;
                norm.run(&a.raw_k, &mut a.k);
            }
        }
        self.turn(&mut a.k, &turns.keys, 1.0);
        linear(V).forward(x, low_v, Add::Nothing, &mut a.v)?;

        sized(&mut a.mixed, a.q.len());
        attend.attend(attention, a)?;
        if attention.gated {
            std::mem::swap(&mut a.mixed, &mut a.ungated);
            sized(&mut a.mixed, a.q.len());
            rows::sigmoid_mul(&a.output_gate, &a.ungated, &mut a.mixed);
        }
        Ok(())
    }
}

impl LayerBackward<'_> {
    /// Computes the gradient of the layer's normed input, `back.normed`, from that of attention's result, `back.mixed`.
    pub(crate) fn attention(
        &self,
        attention: &CpuAttention,
        sums: &mut LayerGradients,
        w: &mut Workspace,
    ) -> Result<()> {
        let (a, back) = (self.activations, &mut w.back);
        let mut result = &a.mixed;
        if attention.gated {
            result = &a.ungated;
            std::mem::swap(&mut back.mixed, &mut back.turned);
            sized(&mut back.mixed, result.len());
            sized(&mut back.gate, result.len());
            let (gate, d) = (&a.output_gate, &back.turned);
            rows::sigmoid_mul_backward(gate, result, d, &mut back.gate, &mut back.mixed);
        }
        sized(&mut back.q, a.q.len());
        sized(&mut back.k, a.k.len());
        sized(&mut back.v, a.v.len());
        let rows = AttentionRows {
            heads: self.model.heads,
            q: &a.q,
            k: &a.k,
            v: &a.v,
            segments: self.segments,
            window: attention.window,
        };
        let gradients = [&mut back.q, &mut back.k, &mut back.v].map(|d| &mut d[..]);
        attention::backward(rows, result, &a.stats, &back.mixed, gradients);
        self.projections(attention, sums, w)
    }

    /// Computes the gradient of the normed input from those of queries, keys and values.
    fn projections(
        &self,
        attention: &CpuAttention,
        sums: &mut LayerGradients,
        w: &mut Workspace,
    ) -> Result<()> {
        let (layer, a, back) = (self.layer, self.activations, &mut w.back);
        layer.input_norm.run(&a.input, &mut w.normed);
        let turns = &self.turns[attention.rotation];
        self.model.turn(&mut back.q, turns.queries(), -1.0);
        if let Some(norm) = &layer.q_norm {
            norm.run_backward(&a.raw_q, &back.q, &mut back.turned);
            std::mem::swap(&mut back.q, &mut back.turned);
        }
        let mut d = &back.q;
        if attention.gated {
            sized(&mut w.inner, 2 * back.q.len());
            rows::join_pairs(&back.q, &back.gate, self.model.heads.width, &mut w.inner);
            d = &w.inner;
        }
        let query = self.linear(Q, &w.normed, Add::Nothing);
        query.run(d, sums, &mut w.scratch, &mut back.normed)?;

        self.model.turn(&mut back.k, &turns.keys, -1.0);
        if let Some(norm) = &layer.k_norm {
            norm.run_backward(&a.raw_k, &back.k, &mut back.turned);
            std::mem::swap(&mut back.k, &mut back.turned);
        }
        let key = self.linear(K, &w.normed, Add::Out);
        key.run(&back.k, sums, &mut w.scratch, &mut back.normed)?;
        let value = self.linear(V, &w.normed, Add::Out);
        value.run(&back.v, sums, &mut w.scratch, &mut back.normed)
    }
}
