//! Attention: each token reads the keys and values of the tokens before it.

mod cpu;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod gpu;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod gpu_backward;

pub(crate) use cpu::CpuAttention;
pub(crate) use gpu::CudaAttention;
