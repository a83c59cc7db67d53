//! The token mixers of a layer on a GPU: attention, and the recurrent layers.

#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod attention;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod attention_backward;
mod load;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
pub(crate) mod recurrent;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
pub(crate) mod recurrent_backward;

use crate::attention::Attention;
use recurrent::CudaRecurrent;

#[derive(Debug)]
pub(crate) enum CudaMixer {
    Attention(Attention),
    Recurrent(CudaRecurrent),
}
