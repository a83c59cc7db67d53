//! Loads the token mixers for a CPU.

use super::{CpuConvolution, CpuDeltaNet, CpuMixer};
use crate::{
    attention::Attention,
    cpu::{CpuLinear, Matrix},
    kernels::{
        delta_net::{Convolution, DeltaHeads, MAX_SPECULATIVE_TOKENS},
        matmul::WeightFormat,
    },
    load::{Loader, RmsNorm},
};
use tina_model_files::{Result, config::Recurrent};

impl Loader<'_> {
    pub(crate) fn cpu_mixer(&self, layer: usize, format: WeightFormat) -> Result<CpuMixer> {
        match self.config.recurrent_of(layer) {
            Some(net) => self.recurrent_for_cpu(layer, net, format),
            None => Ok(CpuMixer::Attention(Attention::new(self.config, layer))),
        }
    }

    fn recurrent_for_cpu(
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
            states: end..end + heads.state() + heads.saved_inputs(),
            convolutions,
            output_gate: linear(&weights.output_gate, heads.value_row()),
            gates: linear(&weights.gates, 2 * heads.values),
            decay: weights.decay,
            norm: RmsNorm {
                weight: weights.norm,
                eps: self.config.rms_eps,
            },
        })
    }
}

/// Wraps a convolution whose last inputs are stored at offset `state` in a sequence's recurrent
/// state.
fn convolution(kernel: Convolution, state: usize) -> CpuConvolution {
    let inputs = state..state + (kernel.history() + MAX_SPECULATIVE_TOKENS) * kernel.channels();
    CpuConvolution { kernel, inputs }
}
