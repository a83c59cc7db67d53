//! The GPU's operations. Each `NAME.cu` has its launchers in `NAME.rs`, which know its grid and its
//! work. docs/kernels.md has a map, and shows how to add one.
//!
//! A parameter of the type `u64` is a GPU address, and 0 is a null pointer.

#[macro_use]
mod signature;

pub(crate) mod activation;
pub(crate) mod add_gradients;
pub(crate) mod attention_backward;
pub(crate) mod attention_output;
pub(crate) mod copy;
pub(crate) mod decode_attention;
pub(crate) mod delta_net;
pub(crate) mod delta_net_backward;
pub(crate) mod embedding;
pub(crate) mod flash_attention;
pub(crate) mod kv_cache;
pub(crate) mod linear_input;
pub(crate) mod linear_output;
pub(crate) mod logprobs;
pub(crate) mod lora_backward;
pub(crate) mod matmul;
#[allow(unsafe_code, reason = "cuBLASLt is C")]
mod matmul_descriptor;
pub(crate) mod optimizer;
pub(crate) mod packed_attention;
pub(crate) mod per_layer;
pub(crate) mod quantized_matmul;
pub(crate) mod rms_norm;
pub(crate) mod rope;
pub(crate) mod sampling;
pub(crate) mod short_conv;
pub(crate) mod sliced_matmul;
pub(crate) mod softcap;
pub(crate) mod top_k;

use half::bf16;
use tina_model_files::{ModelConfig, Result};

use super::Gpu;

/// Launches an operation at a model's size, and returns its relative error.
pub(crate) type Case = fn(&Gpu, &ModelConfig) -> Result<f32>;

/// The workbench times whatever the passes launch. These cases add operations that no pass launches.
pub(crate) const STANDALONE_CASES: &[(&str, Case)] = &[
    ("add_gradients", add_gradients::case),
    ("copy_columns", copy::case),
];

/// The address of element `index` in a bf16 array at `start`.
pub(crate) fn bf16_at(start: u64, index: usize) -> u64 {
    start + (index * size_of::<bf16>()) as u64
}
