//! The CUDA backend. Weights and activations are bf16, with f32 accumulation. The kernels are
//! batch-invariant: a token's result doesn't depend on the other tokens in its pass.
//!
//! - `driver`: the device, its memory and kernel launches
//! - `ops`: the kernels, each with its launcher; `ptx`: what they compile to
//! - `passes`: sampling and training, composed of these operations
//! - `weights`: frozen weights with fused LoRA; `quantized`: block-quantized weights; `load`: uploads
//!   them; `memory`: its estimates
//! - `pages`: the paged KV cache; `gradients`: gradient accumulation; `optimizer`: AdamW
//! - `backend`: the implementation of the trait
//! - `self_test`: compares the kernels with the CPU's; `workbench`: times each operation; `speed`:
//!   measures memory bandwidth and matmul throughput
//!
//! docs/kernels.md has a map of the kernels. A row is the activation vector of one token. The LoRA
//! down-projection x Aᵀ takes `lora_cols` columns after each row of x.

mod backend;
mod driver;
mod gradients;
mod load;
mod memory;
mod ops;
mod optimizer;
mod pages;
mod passes;
mod ptx;
mod quantized;
mod self_test;
mod speed;
mod weights;
mod workbench;

use std::sync::{Arc, Mutex, Weak};

pub(crate) use backend::{load, prepare_adapter};
pub(crate) use driver::{
    Buffer, GpuSwitches,
    dispatch::{GRAPH, MATMUL},
};
pub use driver::{Gpu, GpuMemory, GpuUnavailable};
pub(crate) use gradients::CudaGradients;
use ops::matmul::Matmuls;
pub(crate) use optimizer::optimizer_bytes;
pub use optimizer::{GpuGradient, GpuMoments};
pub(crate) use pages::CudaPages;
use passes::{
    graphs::CudaGraphCache, mixers::recurrent::CudaRecurrent, per_layer::CudaPerLayer,
    training::Spare, workspace::Workspace,
};
pub(crate) use passes::{
    sampling::PassRows,
    token_sampling::{PassOutput, RowRequest},
    training::CudaActivations,
};
pub use passes::{sampling_memory::gpu_sampling_bytes, vocabulary::gpu_logit_chunk_rows};
pub use self_test::{CheckResult, SelfTestReport, self_test};
pub(crate) use self_test::{Coverage, pass_self_test};
pub use speed::GpuSpeed;
use weights::AdapterLayout;
pub(crate) use weights::{CudaAdapter, CudaLayer, CudaLinear, HostLinear, HostWeight};
pub use workbench::{OperationTime, Workbench};

use crate::rotary::RotaryEmbedding;
use tina_model_files::{Dtype, ModelError, Result, config::ModelConfig};

/// A model's frozen weights on a GPU.
#[derive(Debug)]
pub(crate) struct CudaModel {
    pub(crate) gpu: Arc<Gpu>,
    config: ModelConfig,
    rotary: RotaryEmbedding,
    /// The type in which the weights are stored.
    pub(crate) dtype: Dtype,
    /// See [`Gpu::uses_sliced_matmul`]. A model keeps what it was loaded with, so that its bits never change.
    is_sliced: bool,
    is_packed: bool,
    /// The mutable state that passes share. The mutex lets only one pass run at a time.
    state: Mutex<GpuState>,
}

#[derive(Debug)]
pub(crate) struct Weights {
    /// The token embedding table, `[vocab, hidden]`.
    embedding: CudaLinear,
    lm_head: Option<CudaLinear>,
    per_layer: Option<CudaPerLayer>,
    layers: Vec<CudaLayer>,
    norm: Buffer<f32>,
}

impl Weights {
    /// The LM head, `[vocab, hidden]`, which is the embedding if the weights are tied.
    fn output(&self) -> &CudaLinear {
        self.lm_head.as_ref().unwrap_or(&self.embedding)
    }
}

#[derive(Debug)]
pub(crate) struct GpuState {
    weights: Weights,
    /// The adapter whose B matrices are currently fused into the frozen weights.
    adapter: Weak<CudaAdapter>,
    /// The layout of the last adapter, which the CUDA graphs depend on.
    adapter_layout: AdapterLayout,
    graphs: CudaGraphCache,
    /// The same GPU with a stream that is used only to capture CUDA graphs.
    capture_gpu: Gpu,
    matmuls: Matmuls,
    work: Workspace,
    /// The buffers for the logits of one chunk of targets.
    vocabulary: Option<Buffer<u8>>,
    /// The GPU allocation of the last training pass, which is cached for reuse by the next.
    spare: Spare,
}

impl CudaModel {
    fn new(gpu: &Arc<Gpu>, config: &ModelConfig, dtype: Dtype, weights: Weights) -> Result<Self> {
        let mut matmuls = Matmuls::new(gpu)?;
        matmuls.reserve(gpu, &weights.layers, 0)?;
        Ok(Self {
            gpu: Arc::clone(gpu),
            config: config.clone(),
            rotary: RotaryEmbedding::new(config),
            dtype,
            is_sliced: gpu.uses_sliced_matmul(),
            is_packed: gpu.uses_packed_attention(),
            state: Mutex::new(GpuState {
                weights,
                adapter: Weak::new(),
                adapter_layout: AdapterLayout::default(),
                graphs: CudaGraphCache::default(),
                capture_gpu: gpu.capture_gpu()?,
                matmuls,
                work: Workspace::default(),
                vocabulary: None,
                spare: Spare::default(),
            }),
        })
    }

    /// Rejects models whose shapes the kernels don't support.
    pub(crate) fn check(config: &ModelConfig) -> Result<()> {
        config.check_native()?;
        CudaRecurrent::check(config)?;
        let group = config.heads / config.kv_heads.max(1);
        let has_kernels = |layer| [64, 128, 256, 512].contains(&config.heads_of(layer).width);
        let odd_layer = (0..config.layers).find(|layer| !has_kernels(*layer));
        let sizes = [
            config.hidden_size,
            config.intermediate_size,
            config.max_intermediate_size(),
        ];
        if !config.per_layer_input_size.is_multiple_of(64) {
            return Err(ModelError::Unsupported(format!(
                "this model has per-layer embeddings of {} values. The GPU kernels need a multiple of 64",
                config.per_layer_input_size
            )));
        }
        let fits =
            odd_layer.is_none() && sizes.iter().all(|size| size.is_multiple_of(64)) && group <= 16;
        if fits {
            return Ok(());
        }
        Err(ModelError::Unsupported(format!(
            "this model has attention heads of {} values, {group} query heads per KV head, hidden size {} and \
             intermediate size {}. The GPU kernels need a head dimension of 64, 128, 256 or 512, at most 16 \
             query heads per KV head, and sizes that are multiples of 64",
            config.heads_of(odd_layer.unwrap_or(0)).width,
            config.hidden_size,
            config.intermediate_size
        )))
    }
}
