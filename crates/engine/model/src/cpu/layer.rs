//! The forward pass of one decoder layer: attention and the MLP, each with a residual connection.

use std::ops::Range;

use super::{
    Activations, Attention, CpuConvolution, CpuLayer, CpuMixer, CpuModel, LayerLora, LoraHidden,
    Operand, RmsNorm, RopeAngles, Workspace, resize_buffer,
};
use crate::kernels::{
    delta_net::DeltaRows,
    elementwise,
    matmul::{Addend, Epilogue, LoraTerm, Projection, project_all},
    rows,
};
use tina_model_files::{Result, lora::LoraModule};

/// Gives a layer access to earlier tokens: from the KV cache when sampling, and from the packed
/// batch when training.
pub(crate) trait Attend {
    /// Computes causal attention. `q` and `attn_output` are `[rows, queries * width]`, and `k` and
    /// `v` are `[rows, keys * width]`, or empty if the layer attends to another layer's.
    fn attend(&mut self, layer: &Attention, activations: &mut Activations) -> Result<()>;

    /// Applies a causal convolution to `x`.
    fn convolve(&mut self, convolution: &CpuConvolution, x: &[f32], out: &mut Vec<f32>);

    /// Runs the DeltaNet recurrence. `states` is this layer's range in a sequence's recurrent
    /// state, and `out` has the shape of the values.
    fn run_delta_net(&mut self, states: &Range<usize>, rows: DeltaRows<'_>, out: &mut [f32]);
}

/// What a pass computes once from its tokens and positions, for all layers.
#[derive(Debug, Default)]
pub(crate) struct PassInputs {
    /// The RoPE angles, with one entry for each RoPE configuration of the model.
    pub(crate) rope: Vec<RopeAngles>,
    /// See [`CpuModel::embed_per_layer`].
    pub(crate) per_layer: Vec<f32>,
}

/// The inputs for the forward pass of one layer.
pub(crate) struct LayerForward<'a> {
    pub(crate) model: &'a CpuModel,
    pub(crate) layer: &'a CpuLayer,
    pub(crate) index: usize,
    pub(crate) inputs: &'a PassInputs,
    lora: Option<LayerLora<'a>>,
}

impl RmsNorm {
    /// Writes the RMSNorm of x, `[rows, width]`, to `out`.
    pub(crate) fn run(&self, x: &[f32], out: &mut Vec<f32>) {
        resize_buffer(out, x.len());
        rows::rms_norm(x, &self.weight, self.eps, out, None);
    }
}

impl CpuModel {
    /// Writes the first layer's input to `x`, and returns what all layers need.
    pub(super) fn start_pass(
        &self,
        tokens: &[u32],
        positions: &[u32],
        x: &mut Vec<f32>,
        w: &mut Workspace,
    ) -> PassInputs {
        self.embed(tokens, x);
        let mut per_layer = Vec::new();
        self.embed_per_layer(tokens, x, &mut per_layer, w);
        PassInputs {
            rope: self.rotary.angles(positions),
            per_layer,
        }
    }

    pub(super) fn layer<'a>(
        &'a self,
        index: usize,
        inputs: &'a PassInputs,
        lora: Option<LayerLora<'a>>,
    ) -> LayerForward<'a> {
        LayerForward {
            model: self,
            layer: &self.layers[index],
            index,
            inputs,
            lora,
        }
    }
}

impl LayerForward<'_> {
    /// Runs the layer's forward pass on `a.input`, writes the output to `out`, `[rows, hidden]`,
    /// and stores the intermediate activations in `a`.
    pub(super) fn run(
        &self,
        a: &mut Activations,
        out: &mut Vec<f32>,
        attend: &mut dyn Attend,
        w: &mut Workspace,
    ) -> Result<()> {
        self.project(a, w)?;
        self.mix(a, attend, w)?;
        self.finish(a, out, w)
    }

    /// Computes the mixer's inputs from `a.input`. Each row depends only on itself.
    pub(super) fn project(&self, a: &mut Activations, w: &mut Workspace) -> Result<()> {
        let (norm, buffer) = (&self.layer.norms.input, &mut w.scratch.operand);
        let x = self.model.normed(norm, &a.input, &mut w.normed, buffer);
        if let CpuMixer::Attention(attention) = &self.layer.mixer {
            return self.project_attention(attention, x, a, &mut w.inner);
        }
        if let CpuMixer::DeltaNet(net) = &self.layer.mixer {
            net.output_gate.project(x, &mut a.output_gate);
            net.gates.project(x, &mut a.gate_inputs);
        }
        let outputs = [
            Output::of(LoraModule::Q, &mut a.raw_q),
            Output::of(LoraModule::K, &mut a.raw_k),
            Output::of(LoraModule::V, &mut a.raw_v),
        ];
        self.linears(x, &mut a.lora_hidden, outputs)
    }

    /// Computes `a.attn_output` from the mixer's inputs. Only this part sees earlier tokens, and it has no
    /// large weights.
    pub(super) fn mix(
        &self,
        a: &mut Activations,
        attend: &mut dyn Attend,
        w: &mut Workspace,
    ) -> Result<()> {
        match &self.layer.mixer {
            CpuMixer::Attention(attention) => return attention.mix(a, attend),
            CpuMixer::DeltaNet(net) => self.delta_net(net, a, attend, &mut w.inner),
            CpuMixer::Convolution(convolution) => convolution.mix_gated(a, attend),
        }
        Ok(())
    }

    /// Computes the layer's output from `a.input` and `a.attn_output`. Each row depends only on itself.
    pub(super) fn finish(
        &self,
        a: &mut Activations,
        out: &mut Vec<f32>,
        w: &mut Workspace,
    ) -> Result<()> {
        use LoraModule::{Down, Gate, O, PerLayerGate, Up};
        let (model, norms, buffer) = (self.model, &self.layer.norms, &mut w.scratch.operand);
        let input_width = |module: LoraModule| self.layer.linears[module].forward.inner();
        let (lora_hidden, [mixer_result, mlp_result, _]) = (&mut a.lora_hidden, &mut a.results);
        let x = model.operand(&a.attn_output, input_width(O), buffer);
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
            buffer,
        );
        let outputs = [Output::of(Gate, &mut a.gate), Output::of(Up, &mut a.up)];
        self.linears(x, lora_hidden, outputs)?;
        resize_buffer(&mut w.inner, a.gate.len());
        let rounded = buffer.bf16_rows(model.format, a.gate.len());
        rows::gate_mul(model.activation, &a.gate, &a.up, &mut w.inner, rounded);
        let x = buffer.finish(model.format, &w.inner, input_width(Down));
        let residual = &a.post_attn_residual;
        if self.layer.linears.get(PerLayerGate).is_some() {
            self.linear_onto(
                Down,
                x,
                lora_hidden,
                residual,
                mlp_result,
                &mut a.post_mlp_residual,
            )?;
            self.add_per_layer_input(a, out, w)?;
        } else {
            self.linear_onto(Down, x, lora_hidden, residual, mlp_result, out)?;
        }

        if let Some(scalar) = norms.scalar {
            elementwise::scale(out, scalar);
        }
        Ok(())
    }

    /// Applies a projection to x, adds the residual, and writes the sum to `out`. If the
    /// layer normalizes the projection's output (Gemma), `result` receives that output before the
    /// norm.
    pub(super) fn linear_onto(
        &self,
        module: LoraModule,
        x: Operand<'_>,
        lora_hidden: &mut LoraHidden,
        residual: &[f32],
        result: &mut Vec<f32>,
        out: &mut Vec<f32>,
    ) -> Result<()> {
        let Some(norm) = self.layer.norms.result_of(module) else {
            return self.linear(module, x, lora_hidden, Addend::Rows(residual), out);
        };
        self.linear(module, x, lora_hidden, Addend::Nothing, result)?;
        norm.run(result, out);
        elementwise::add(out, residual);
        Ok(())
    }

    /// Applies a linear layer with LoRA: `out = x Wᵀ + b + s x Aᵀ Bᵀ + add`, `[rows, outer]`, where
    /// s is the LoRA scale. If the module has LoRA weights, `s x Aᵀ` is saved in
    /// `lora_hidden[module]`.
    pub(crate) fn linear(
        &self,
        module: LoraModule,
        x: Operand<'_>,
        lora_hidden: &mut LoraHidden,
        add: Addend<'_>,
        out: &mut Vec<f32>,
    ) -> Result<()> {
        self.linears(x, lora_hidden, [Output { module, add, out }])
    }

    /// Does the same as [`Self::linear`] for several modules that have the same input.
    pub(crate) fn linears<const N: usize>(
        &self,
        x: Operand<'_>,
        lora_hidden: &mut LoraHidden,
        outputs: [Output<'_>; N],
    ) -> Result<()> {
        if let Some(lora) = &self.lora {
            let modules = outputs.each_ref().map(|output| output.module);
            lora.project_down(&modules, x, lora_hidden)?;
        }

        let mut projections = Vec::with_capacity(N);
        for Output { module, add, out } in outputs {
            let linear = &self.layer.linears[module];
            let mut epilogue = Epilogue {
                bias: linear.bias.as_deref(),
                lora: None,
                add,
            };
            if let Some(pair) = self.lora.as_ref().and_then(|lora| lora.pair(module)) {
                epilogue.lora = Some(LoraTerm {
                    lora_hidden: &lora_hidden[module as usize],
                    stride: pair.rank(),
                    b: &pair.packed()?.b,
                });
            }
            let w = &linear.forward;
            resize_buffer(out, x.wide.len() / w.inner() * w.columns());
            projections.push(Projection { w, out, epilogue });
        }
        project_all(x.rows, &mut projections, 1.0);
        Ok(())
    }
}

/// A linear layer, the buffer for its output, and what is added to that.
pub(crate) struct Output<'a> {
    module: LoraModule,
    add: Addend<'a>,
    out: &'a mut Vec<f32>,
}

impl<'a> Output<'a> {
    pub(crate) fn of(module: LoraModule, out: &'a mut Vec<f32>) -> Self {
        let add = Addend::Nothing;
        Self { module, add, out }
    }
}
