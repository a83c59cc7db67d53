//! One layer forward: attention and the MLP, each with its residual.

use std::ops::Range;

use super::{
    Activations, Attention, CpuConvolution, CpuLayer, CpuMixer, CpuModel, CpuNorm, LayerLora,
    Operand, RopeAngles, Workspace, sized,
};
use crate::kernels::{
    delta_net::DeltaRows,
    elementwise,
    matmul::{Add, Then, Thin},
    rows,
};
use tina_model_files::{Result, lora::LoraModule};

/// Gives the rows of a layer access to the tokens before them.
pub(crate) trait Attend {
    /// Computes the attention of a layer. q and mixed are `[rows, queries * width]`, and k and v `[rows, keys *
    /// width]`.
    fn attend(&mut self, layer: &Attention, activations: &mut Activations) -> Result<()>;

    /// Passes rows through a convolution.
    fn convolve(&mut self, convolution: &CpuConvolution, x: &[f32], out: &mut Vec<f32>);

    /// Passes rows through the heads of a delta net. `states` is their place in a sequence's state. `out` has the shape
    /// of their values.
    fn run_delta_net(&mut self, states: &Range<usize>, rows: DeltaRows<'_>, out: &mut [f32]);
}

/// The inputs for the forward pass of one layer.
pub(crate) struct LayerForward<'a> {
    pub(crate) model: &'a CpuModel,
    pub(crate) layer: &'a CpuLayer,
    /// The angles for each rotation of the model.
    pub(crate) rope: &'a [RopeAngles],
    lora: Option<LayerLora<'a>>,
}

impl CpuNorm {
    /// Writes the normed rows of x `[rows, width]` to `out`.
    pub(crate) fn run(&self, x: &[f32], out: &mut Vec<f32>) {
        sized(out, x.len());
        rows::rms_norm(x, &self.weight, self.eps, out, None);
    }
}

impl CpuModel {
    pub(super) fn layer<'a>(
        &'a self,
        index: usize,
        rope: &'a [RopeAngles],
        lora: Option<LayerLora<'a>>,
    ) -> LayerForward<'a> {
        LayerForward {
            model: self,
            layer: &self.layers[index],
            rope,
            lora,
        }
    }
}

impl LayerForward<'_> {
    /// Computes the layer from `a.input` into `out`, `[rows, hidden]`, and fills the rest of `a`.
    pub(super) fn run(
        &self,
        a: &mut Activations,
        out: &mut Vec<f32>,
        attend: &mut dyn Attend,
        w: &mut Workspace,
    ) -> Result<()> {
        use LoraModule::{Down, Gate, O, Up};
        let (model, norms, half) = (self.model, &self.layer.norms, &mut w.scratch.half);
        let x = model.normed(&norms.input, &a.input, &mut w.normed, half);
        let heads = &mut w.inner;
        match &self.layer.mixer {
            CpuMixer::Attention(attention) => self.attention(attention, x, a, attend, heads)?,
            CpuMixer::DeltaNet(net) => self.delta_net(net, x, a, attend, heads)?,
            CpuMixer::Convolution(kernel) => self.gated_convolution(kernel, x, a, attend)?,
        }
        let (lora_hidden, [mixer_result, mlp_result]) = (&mut a.lora_hidden, &mut a.results);
        let x = model.operand(&a.attn_output, half);
        self.linear_onto(
            O,
            x,
            lora_hidden,
            &a.input,
            mixer_result,
            &mut a.post_attn_residual,
        )?;

        let x = model.normed(
            &norms.post_attention,
            &a.post_attn_residual,
            &mut w.normed,
            half,
        );
        self.linear(Gate, x, lora_hidden, Add::Nothing, &mut a.gate)?;
        self.linear(Up, x, lora_hidden, Add::Nothing, &mut a.up)?;
        sized(&mut w.inner, a.gate.len());
        let rounded = model.rounded(a.gate.len(), half);
        rows::gate_mul(model.activation, &a.gate, &a.up, &mut w.inner, rounded);
        let x = model.as_operand(&w.inner, half);
        self.linear_onto(Down, x, lora_hidden, &a.post_attn_residual, mlp_result, out)
    }

    /// out = residual + the result of O or Down. If that goes through a norm, `result` stores it before the norm.
    fn linear_onto(
        &self,
        module: LoraModule,
        x: Operand<'_>,
        lora_hidden: &mut [Vec<f32>; 7],
        residual: &[f32],
        result: &mut Vec<f32>,
        out: &mut Vec<f32>,
    ) -> Result<()> {
        let Some(norm) = &self.layer.norms.results[usize::from(module == LoraModule::Down)] else {
            return self.linear(module, x, lora_hidden, Add::Rows(residual), out);
        };
        self.linear(module, x, lora_hidden, Add::Nothing, result)?;
        norm.run(result, out);
        elementwise::add(out, residual);
        Ok(())
    }

    /// out = x Wᵀ + b + low Bᵀ + add, `[rows, outer]`. If the module has a LoRA pair, `low[module]` gets s x Aᵀ.
    pub(crate) fn linear(
        &self,
        module: LoraModule,
        x: Operand<'_>,
        lora_hidden: &mut [Vec<f32>; 7],
        add: Add<'_>,
        out: &mut Vec<f32>,
    ) -> Result<()> {
        let linear = &self.layer.linears[module as usize];
        let mut then = Then {
            bias: linear.bias.as_deref(),
            lora: None,
            add,
        };
        if let Some(lora) = &self.lora
            && let Some(pair) = lora.pair(module)
        {
            let hidden = &mut lora_hidden[module as usize];
            lora.project_down(module, pair, x.wide, hidden)?;
            let (stride, b) = (pair.rank(), &pair.packed()?.b);
            then.lora = Some(Thin {
                low: hidden,
                stride,
                b,
            });
        }
        linear.apply(x, then, out);
        Ok(())
    }
}
