//! Token mixers: attention, and the recurrent layers that replace it in hybrid models. Each kind
//! has a folder with its forward and backward passes for both backends. To add a kind, add a
//! variant to the enums here, and the compiler lists the matches to extend.

pub(crate) mod attention;
pub(crate) mod recurrent;

use crate::{kernels::matmul::WeightFormat, load::Loader};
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
    /// Loads a layer's token mixer (attention or a recurrent layer) for a CPU.
    pub(crate) fn mixer(&self, layer: usize, format: WeightFormat) -> Result<CpuMixer> {
        let config = self.config;
        match config.recurrent_of(layer) {
            Some(net) => self.recurrent_for_cpu(layer, net, format),
            None => Ok(CpuMixer::Attention(Attention::new(config, layer))),
        }
    }
}
