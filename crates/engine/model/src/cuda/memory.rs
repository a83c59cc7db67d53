//! Estimates the GPU memory of a model, also without a GPU.

use super::{CudaModel, Gpu};
use crate::memory::{PassMemory, PassShape};
use tina_model_files::{
    Dtype, LoraConfig, ModelConfig, ModelError, Result,
    weights::blocks::{BLOCK, Bits},
};

const BF16: usize = size_of::<half::bf16>();

impl PassMemory {
    /// The memory that a pass takes on a GPU, computed without a GPU and without loading the model.
    /// `dtype` is the type of the frozen weights.
    ///
    /// # Errors
    /// Fails if the GPU kernels don't support the model's shapes.
    pub fn on_gpu(
        config: &ModelConfig,
        dtype: Dtype,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> Result<Self> {
        CudaModel::check(config)?;
        Ok(CudaModel::pass_memory(config, dtype, lora, shape))
    }
}

/// The GPU memory in bytes for the frozen weights, including the dequantization buffer if they are
/// quantized.
pub(crate) fn gpu_weight_bytes(config: &ModelConfig, dtype: Dtype) -> usize {
    let all = config.loaded_parameter_count() as usize;
    let Dtype::Blocks(format) = dtype else {
        return BF16 * all;
    };
    // Each quantization block has an f16 scale, and a 4-bit block also has an f16 offset.
    let bytes = |weights: usize, bits: Bits| match bits {
        Bits::Eight => weights / BLOCK * (BLOCK + 2),
        Bits::Four => weights / BLOCK * (BLOCK / 2 + 4),
    };
    let matrices = if config.tied_embeddings { 1 } else { 2 };
    let vocabulary = matrices * config.vocab_size * config.hidden_size;
    bytes(vocabulary, Bits::Eight)
        + bytes(all - vocabulary, format.bits())
        + BF16 * CudaModel::largest_matrix(config)
}

/// Rejects a model that doesn't fit into the GPU's free memory, before its weights are read.
pub(super) fn check_fits(gpu: &Gpu, config: &ModelConfig, dtype: Dtype) -> Result<()> {
    let needed = gpu_weight_bytes(config, dtype);
    match gpu.free_bytes() {
        Some(free) if free < needed => Err(ModelError::Other(format!(
            "the model needs {:.1} GB of GPU memory, but only {:.1} GB are free: use a smaller model, \
             stop other programs that use the GPU, or run on the CPU (device `cpu`)",
            needed as f64 / 1e9,
            free as f64 / 1e9
        ))),
        _ => Ok(()),
    }
}
