//! One layer forward: attention and the MLP, each with its residual.

use std::ops::Range;

use super::{
    Activations, CpuAttention, CpuConvolution, CpuLayer, CpuLinear, CpuMixer, CpuModel, CpuNorm,
    LayerLora, Operand, Turns, Workspace, sized,
};
use crate::kernels::{
    delta_net::DeltaRows,
    elementwise,
    matmul::{Add, Then, Thin, product},
    rows,
};
use tina_model_files::{Result, lora::LoraModule};

/// Gives the rows of a layer access to the tokens before them.
pub(crate) trait Attend {
    /// Computes the attention of a layer. q and mixed are `[rows, queries * width]`, and k and v `[rows, keys *
    /// width]`.
    fn attend(&mut self, layer: &CpuAttention, activations: &mut Activations) -> Result<()>;

    /// Passes rows through a convolution.
    fn convolve(&mut self, convolution: &CpuConvolution, x: &[f32], out: &mut Vec<f32>);

    /// Passes rows through the heads of a delta net. `states` is their place in a sequence's state. `out` has the shape
    /// of their values.
    fn run_delta_net(&mut self, states: &Range<usize>, rows: DeltaRows<'_>, out: &mut [f32]);
}

/// The inputs of a layer's rows, except for its weights.
pub(crate) struct LayerContext<'a> {
    /// The angles for each rotation of the model.
    pub(crate) turns: &'a [Turns],
    pub(crate) lora: Option<&'a LayerLora<'a>>,
}

impl CpuNorm {
    /// Writes the normed rows of x `[rows, width]` to `out`.
    pub(crate) fn run(&self, x: &[f32], out: &mut Vec<f32>) {
        sized(out, x.len());
        rows::rms_norm(x, &self.weight, self.eps, out, None);
    }
}

impl CpuModel {
    /// Computes layer `index` from `a.input` into `out`, `[rows, hidden]`, and fills the rest of `a`.
    pub(crate) fn layer(
        &self,
        index: usize,
        a: &mut Activations,
        out: &mut Vec<f32>,
        context: &LayerContext<'_>,
        attend: &mut dyn Attend,
        w: &mut Workspace,
    ) -> Result<()> {
        use LoraModule::{Down, Gate, O, Up};
        let layer = &self.layers[index];
        let linear = |module| layer.linear(module, context.lora);
        let x = self.normed(
            &layer.input_norm,
            &a.input,
            &mut w.normed,
            &mut w.scratch.half,
        );
        let heads = &mut w.inner;
        match &layer.mixer {
            CpuMixer::Attention(attention) => {
                self.attention(layer, attention, x, a, context, attend, heads)?;
            }
            CpuMixer::DeltaNet(net) => self.delta_net(layer, net, x, a, context, attend, heads)?,
            CpuMixer::Convolution(convolution) => {
                self.gated_convolution(layer, convolution, x, a, context, attend)?;
            }
        }
        let [_, _, _, low_o, low_gate, low_up, low_down] = &mut a.low;
        let x = self.operand(&a.mixed, &mut w.scratch.half);
        let [of_mixer, of_mlp] = &layer.result_norms;
        let [mixer_result, mlp_result] = &mut a.results;
        linear(O).forward_onto(&a.input, x, low_o, of_mixer, mixer_result, &mut a.middle)?;
        let x = self.normed(
            &layer.post_norm,
            &a.middle,
            &mut w.normed,
            &mut w.scratch.half,
        );
        linear(Gate).forward(x, low_gate, Add::Nothing, &mut a.gate)?;
        linear(Up).forward(x, low_up, Add::Nothing, &mut a.up)?;
        sized(&mut w.inner, a.gate.len());
        let half = self.rounded(a.gate.len(), &mut w.scratch.half);
        rows::gate_mul(self.activation, &a.gate, &a.up, &mut w.inner, half);
        let x = self.as_operand(&w.inner, &w.scratch.half);
        linear(Down).forward_onto(&a.middle, x, low_down, of_mlp, mlp_result, out)
    }
}

/// A frozen linear layer with its LoRA pair, if the adapter has one.
pub(crate) struct AdaptedLinear<'a> {
    linear: &'a CpuLinear,
    module: LoraModule,
    lora: Option<&'a LayerLora<'a>>,
}

impl CpuLayer {
    pub(crate) fn linear<'a>(
        &'a self,
        module: LoraModule,
        lora: Option<&'a LayerLora<'a>>,
    ) -> AdaptedLinear<'a> {
        AdaptedLinear {
            linear: &self.linears[module as usize],
            module,
            lora,
        }
    }
}

impl AdaptedLinear<'_> {
    /// out = residual + the layer's result. If there is a norm, `result` stores the result before it.
    fn forward_onto(
        &self,
        residual: &[f32],
        x: Operand<'_>,
        low: &mut Vec<f32>,
        norm: &Option<CpuNorm>,
        result: &mut Vec<f32>,
        out: &mut Vec<f32>,
    ) -> Result<()> {
        let Some(norm) = norm else {
            return self.forward(x, low, Add::Rows(residual), out);
        };
        self.forward(x, low, Add::Nothing, result)?;
        norm.run(result, out);
        elementwise::add(out, residual);
        Ok(())
    }

    /// out = x Wᵀ + b + low Bᵀ + add, `[rows, outer]`.
    pub(crate) fn forward(
        &self,
        x: Operand<'_>,
        low: &mut Vec<f32>,
        add: Add<'_>,
        out: &mut Vec<f32>,
    ) -> Result<()> {
        let (linear, module) = (self.linear, self.module);
        let rows = x.wide.len() / linear.forward.inner();
        sized(out, rows * linear.forward.columns());
        let pair = self.lora.and_then(|lora| Some((lora, lora.pair(module)?)));
        let thin = match pair {
            None => None,
            Some((lora, pair)) => {
                lora.low(module, pair, x.wide, low)?;
                let (stride, b) = (pair.rank(), &pair.packed()?.b);
                Some(Thin { low, stride, b })
            }
        };
        let then = Then {
            bias: linear.bias.as_deref(),
            lora: thin,
            add,
        };
        product(x.rows, &linear.forward, out, then);
        Ok(())
    }
}
