//! The token mixers of a layer on a GPU: attention, and the recurrent layers.

mod attention;
mod attention_backward;
mod load;
pub(crate) mod recurrent;
pub(crate) mod recurrent_backward;

use crate::attention::Attention;
use recurrent::CudaRecurrent;

#[derive(Debug)]
pub(crate) enum CudaMixer {
    Attention(Attention),
    Recurrent(CudaRecurrent),
}
