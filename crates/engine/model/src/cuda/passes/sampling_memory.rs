//! Estimates the GPU memory that sampling passes need in addition to the weights and the KV cache.

use half::bf16;

use crate::cuda::{
    ops::{
        decode_attention::SPLIT_KEYS, linear_input::BLOCK_COLUMNS, linear_output::SQUARE_COLUMNS,
    },
    passes::workspace::padded,
    passes::{sliced::slice_floats, training::Widths},
};
use crate::decoder::PREFILL_ROWS;
use tina_model_files::{config::ModelConfig, lora::LoraConfig};

const F32: usize = size_of::<f32>();
const BF16: usize = size_of::<bf16>();

/// Estimates the bytes of the sampling `Workspace` on a GPU, without the KV cache, for a pass with
/// `slots` decoding sequences of up to `longest` tokens and one prefill chunk.
pub fn gpu_sampling_bytes(
    config: &ModelConfig,
    lora: &LoraConfig,
    slots: usize,
    longest: usize,
) -> usize {
    let widths = Widths::new(config, Some(lora));
    let (hidden, recurrent) = (widths.hidden, widths.recurrent);
    let (q, widest, lora_cols) = (
        widths.heads.query_row(),
        widths.widest(),
        widths.max_lora_cols(),
    );
    let norms = if widths.has_output_norms() { hidden } else { 0 };
    let slices = slice_floats(config, lora_cols) + hidden / SQUARE_COLUMNS;
    let floats = hidden + widths.qkv + recurrent.convolved + recurrent.results + norms + slices;
    let lora_partials = widest.div_ceil(BLOCK_COLUMNS) * lora_cols;
    // The buffer for the rows of the per-layer table grows in powers of two.
    let per_layer = (F32 + 2 * BF16) * widths.per_layer_row;
    let row = per_layer
        + F32 * (floats + lora_partials)
        + BF16 * (widest + lora_cols + q + 2 * widths.intermediate);
    // Only decoding sequences need buffers for partial attention results.
    let splits = longest.next_power_of_two().div_ceil(SPLIT_KEYS);
    let slot = F32 * (splits * (q + 2 * config.heads) + config.vocab_size);
    padded(slots + PREFILL_ROWS) * row + padded(slots) * slot
}
