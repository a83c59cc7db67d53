//! The mixer is the part of a layer in which tokens see each other. Each kind has a folder with its forward and backward pass on
//! both devices. A new kind also needs a variant of the enums here, and the compiler then names the places that call it.

pub(crate) mod attention;
pub(crate) mod recurrent;

use crate::{kernels::matmul::Format, load::Loader};
use attention::{CpuAttention, CudaAttention};
use recurrent::{CpuConvolution, CpuDeltaNet, gpu::CudaRecurrent};
use tina_model_files::Result;

/// The mixer of a layer on a CPU.
#[derive(Debug)]
pub(crate) enum CpuMixer {
    Attention(CpuAttention),
    DeltaNet(Box<CpuDeltaNet>),
    Convolution(CpuConvolution),
}

/// The mixer of a layer on a GPU.
#[derive(Debug)]
pub(crate) enum CudaMixer {
    Attention(CudaAttention),
    Recurrent(CudaRecurrent),
}

impl Loader<'_> {
    /// Loads the mixer of a layer for a CPU.
    pub(crate) fn mixer(&self, layer: usize, format: Format) -> Result<CpuMixer> {
        let config = self.config;
        match config.recurrent_of(layer) {
            Some(net) => self.recurrent_for_cpu(layer, net, format),
            None => Ok(CpuMixer::Attention(CpuAttention {
                index: config.index_in_kind(layer),
                rotation: config.rotation_of(layer),
                gated: config.attention_gate,
                window: config.window_of(layer),
            })),
        }
    }
}
