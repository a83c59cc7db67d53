//! How much memory sampling passes take beside weights, keys and values.

use half::bf16;

use super::{
    CudaModel,
    sampling::{SLICE, SPLIT},
    weights::{low_columns, mixer_columns},
    workspace::padded,
};
use crate::decoder::PREFILL_ROWS;
use crate::mixers::recurrent::gpu::RecurrentWidths;
use tina_model_files::{config::ModelConfig, lora::LoraConfig};

const F32: usize = size_of::<f32>();
const BF16: usize = size_of::<bf16>();

impl CudaModel {
    /// The size in bytes of the buffers in `Workspace`, for `slots` sequences of up to `longest` tokens beside a chunk of
    /// prompts.
    pub(crate) fn sampling_bytes(
        config: &ModelConfig,
        lora: &LoraConfig,
        slots: usize,
        longest: usize,
    ) -> usize {
        let (heads, hidden) = (config.shape_of_heads(), config.hidden_size);
        let (q, inner) = (heads.query_row(), config.intermediate_size);
        let ([product, mixed], recurrent) = (mixer_columns(config), RecurrentWidths::of(config));
        let low = low_columns(Some(lora)).into_iter().max().unwrap_or(0);
        let widest = hidden.max(inner).max(mixed);
        let norms = if config.result_norms { hidden } else { 0 };
        let floats = hidden + product + recurrent.convolved + recurrent.results + norms;
        let sums = widest.div_ceil(SLICE) * low;
        let row = F32 * (floats + sums) + BF16 * (widest + low + q + 2 * inner);
        // Only decoding sequences have partial results of attention.
        let splits = longest.next_power_of_two().div_ceil(SPLIT);
        let slot = F32 * (splits * (q + 2 * heads.queries) + config.vocab_size);
        padded(slots + PREFILL_ROWS) * row + padded(slots) * slot
    }
}
