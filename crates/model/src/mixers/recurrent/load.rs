//! Loads the weights of a short convolution or a Gated DeltaNet. The projections that LoRA adapts
//! are loaded with the other linear layers.

use half::bf16;

use super::{
    CpuConvolution, CpuDeltaNet,
    gpu::{HostDeltaNet, HostRecurrent},
};
use crate::{
    cpu::{CpuLinear, CpuRmsNorm, Matrix},
    cuda::{HostLinear, HostWeight},
    kernels::{
        delta_net::{Convolution, Decay, DeltaHeads},
        matmul::WeightFormat,
    },
    load::Loader,
    mixers::CpuMixer,
};
use tina_model_files::{
    Dtype, Result, config::Recurrent, gguf::quantize_blocks, tensors::cpu_tensor,
};

/// The DeltaNet weights that LoRA doesn't adapt.
struct DeltaNetWeights {
    /// The projection for the output gate, `[values * value_width, hidden]`.
    output_gate: Vec<f32>,
    /// The concatenated projections for the decay and beta, `[2 * values, hidden]`.
    gates: Vec<f32>,
    /// The weight of the convolution, `[channels, taps]`.
    convolution: Vec<f32>,
    decay: Decay,
    /// The weight of the RMSNorm on each head's output.
    norm: Vec<f32>,
}

impl Loader<'_> {
    /// Loads the recurrent part of a layer for a CPU.
    pub(crate) fn recurrent_for_cpu(
        &self,
        layer: usize,
        net: &Recurrent,
        format: WeightFormat,
    ) -> Result<CpuMixer> {
        // The states of recurrent layers follow each other in memory.
        let state = self.config.index_in_kind(layer) * net.state_floats(self.config.hidden_size);
        match net.heads {
            Some(heads) => {
                let net = self.delta_net(layer, net, heads, state, format)?;
                Ok(CpuMixer::DeltaNet(Box::new(net)))
            }
            None => {
                let weight = self.short_convolution(layer, net)?;
                let kernel = Convolution::new(&weight, net.conv_kernel_size);
                Ok(CpuMixer::Convolution(convolution(kernel, state)))
            }
        }
    }

    /// The weights of LFM2's convolutions, `[channels, taps]`.
    fn short_convolution(&self, layer: usize, net: &Recurrent) -> Result<Vec<f32>> {
        let name = format!("model.layers.{layer}.conv.conv.weight");
        self.values(&name, &[self.config.hidden_size, 1, net.conv_kernel_size])
    }

    /// Loads the recurrent part of a layer for a GPU.
    pub(crate) fn recurrent(&self, layer: usize) -> Result<Option<HostRecurrent>> {
        let hidden = self.config.hidden_size;
        let Some(net) = self.config.recurrent_of(layer) else {
            return Ok(None);
        };
        let rounded =
            |values: &[f32]| -> Vec<bf16> { values.iter().copied().map(bf16::from_f32).collect() };
        let (weight, delta_net) = match net.heads {
            None => (self.short_convolution(layer, net)?, None),
            Some(heads) => {
                let weights = self.delta_net_weights(layer, net, heads)?;
                let rows = heads.value_row() + 2 * heads.values;
                let gates = [weights.output_gate, weights.gates].concat();
                let gates = HostLinear {
                    weight: match self.options.dtype {
                        Dtype::Blocks(format) => {
                            let matrix = cpu_tensor(gates, (rows, hidden))?;
                            HostWeight::Blocks(quantize_blocks(&matrix, format)?)
                        }
                        _ => HostWeight::Bf16(rounded(&gates)),
                    },
                    inner: hidden,
                    bias: None,
                };
                let delta_net = HostDeltaNet {
                    heads,
                    gates,
                    decay: weights.decay,
                    norm: rounded(&weights.norm),
                };
                (weights.convolution, Some(delta_net))
            }
        };
        Ok(Some(HostRecurrent {
            weight,
            taps: net.conv_kernel_size,
            state: self.config.index_in_kind(layer) * net.state_floats(hidden),
            net: delta_net,
        }))
    }

    fn delta_net_weights(
        &self,
        layer: usize,
        net: &Recurrent,
        heads: DeltaHeads,
    ) -> Result<DeltaNetWeights> {
        let values = |name: &str, shape: &[usize]| {
            self.values(&format!("model.layers.{layer}.linear_attn.{name}"), shape)
        };
        let hidden = self.config.hidden_size;
        let mut gates = values("in_proj_a.weight", &[heads.values, hidden])?;
        gates.extend(values("in_proj_b.weight", &[heads.values, hidden])?);
        let logs = values("A_log", &[heads.values])?;
        Ok(DeltaNetWeights {
            output_gate: values("in_proj_z.weight", &[heads.value_row(), hidden])?,
            gates,
            convolution: values(
                "conv1d.weight",
                &[net.channels(hidden), 1, net.conv_kernel_size],
            )?,
            decay: Decay {
                factor: logs.iter().map(|log| log.exp()).collect(),
                bias: values("dt_bias", &[heads.values])?,
            },
            norm: values("norm.weight", &[heads.value_width])?,
        })
    }

    /// Loads a DeltaNet layer for a CPU. `state` is its offset in a sequence's recurrent state.
    fn delta_net(
        &self,
        layer: usize,
        net: &Recurrent,
        heads: DeltaHeads,
        state: usize,
        format: WeightFormat,
    ) -> Result<CpuDeltaNet> {
        let hidden = self.config.hidden_size;
        let weights = self.delta_net_weights(layer, net, heads)?;
        let linear = |values: &[f32], outer: usize| {
            let weight = Matrix {
                values,
                outer,
                inner: hidden,
                blocks: None,
                pack_twice: self.pack_twice,
            };
            CpuLinear::new(&weight, None, format)
        };
        let (q, rest) = weights
            .convolution
            .split_at(heads.key_row() * net.conv_kernel_size);
        let (k, v) = rest.split_at(heads.key_row() * net.conv_kernel_size);
        let mut end = state;
        let convolutions = [q, k, v].map(|weight| {
            let own = convolution(
                Convolution::new(weight, net.conv_kernel_size).with_silu(),
                end,
            );
            end = own.inputs.end;
            own
        });
        Ok(CpuDeltaNet {
            heads,
            states: end..end + heads.state(),
            convolutions,
            output_gate: linear(&weights.output_gate, heads.value_row()),
            gates: linear(&weights.gates, 2 * heads.values),
            decay: weights.decay,
            norm: CpuRmsNorm {
                weight: weights.norm,
                eps: self.config.rms_eps,
            },
        })
    }
}

/// Wraps a convolution whose last inputs are stored at offset `state` in a sequence's recurrent
/// state.
fn convolution(kernel: Convolution, state: usize) -> CpuConvolution {
    let inputs = state..state + kernel.history() * kernel.channels();
    CpuConvolution { kernel, inputs }
}
