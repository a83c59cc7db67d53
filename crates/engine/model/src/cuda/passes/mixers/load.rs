//! Loads the recurrent layers for a GPU.

use half::bf16;

use super::recurrent::{HostDeltaNet, HostRecurrent};
use crate::{
    cuda::weights::{HostLinear, HostWeight},
    load::Loader,
};
use tina_model_files::{Dtype, Result, gguf::quantize_blocks, tensors::cpu_tensor};

impl Loader<'_> {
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
                    in_features: hidden,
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
            kernel_size: net.conv_kernel_size,
            state: self.config.index_in_kind(layer) * net.state_floats(hidden),
            net: delta_net,
        }))
    }
}
