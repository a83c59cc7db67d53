//! The mixer is the part of a layer in which tokens see each other. Each kind has a folder with its forward and backward pass on
//! both devices. A new kind also needs a variant of the enums here, and the compiler then names the places that call it.

pub(crate) mod attention;
pub(crate) mod recurrent;

use crate::{kernels::matmul::Format, load::Loader};
use attention::Attention;
use recurrent::{CpuConvolution, CpuDeltaNet, gpu::CudaRecurrent};
use tina_model_files::Result;

#[derive(Debug)]
pub(crate) enum CpuMixer {
    Attention(Attention),
    DeltaNet(Box<CpuDeltaNet>),
    Convolution(CpuConvolution),
}

#[derive(Debug)]
pub(crate) enum CudaMixer {
    Attention(Attention),
    Recurrent(CudaRecurrent),
}

impl Loader<'_> {
    /// Loads the mixer of a layer for a CPU.
    pub(crate) fn mixer(&self, layer: usize, format: Format) -> Result<CpuMixer> {
        let config = self.config;
        match config.recurrent_of(layer) {
            Some(net) => self.recurrent_for_cpu(layer, net, format),
            None => Ok(CpuMixer::Attention(Attention::new(config, layer))),
        }
    }
}
