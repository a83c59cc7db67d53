//! Recurrent layers, which carry a state from token to token: LFM2's short `convolution`, and
//! Qwen3.5's gated `delta_net`. Those two modules run on a CPU, and `gpu` runs both kinds on a GPU.

mod convolution;
mod delta_net;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
pub(crate) mod gpu;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
pub(crate) mod gpu_backward;
mod load;

pub(crate) use convolution::CpuConvolution;
pub(crate) use delta_net::CpuDeltaNet;
