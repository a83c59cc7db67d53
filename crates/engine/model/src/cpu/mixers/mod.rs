//! The token mixers of a layer on a CPU: attention, LFM2's short convolution, and the Gated DeltaNet.

mod attention;
mod convolution;
mod delta_net;
mod load;

pub(crate) use convolution::CpuConvolution;
use delta_net::CpuDeltaNet;

use crate::attention::Attention;

#[derive(Debug)]
pub(crate) enum CpuMixer {
    Attention(Attention),
    DeltaNet(Box<CpuDeltaNet>),
    Convolution(CpuConvolution),
}
