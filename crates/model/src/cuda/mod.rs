//! The layers on an NVIDIA GPU: weights and activations in bf16, sums in f32. The bits of a row don't depend on the
//! other rows of its pass.
//!
//! - `gpu`: the device, its memory and launches; `libraries`: finds the driver and cuBLASLt, whose functions `cublaslt` has
//! - `weights`: frozen matrices, with space for an adapter's; `blocks`: those that stay quantised
//! - `products`: products of matrices by cuBLASLt
//! - `pages`: keys and values; `growing`: their memory, which grows
//! - `sampling`: passes over rows of prompts and tokens of slots; `drawing`: drawing tokens from logits; `workspace`:
//!   the buffers of a pass; `graphs`: recorded decoding steps
//! - `tape`: learning passes; `packed`: their inputs for the GPU; `vocabulary`: log-probs and their gradient;
//!   `backward`: the gradients of layers; `gradients`: their sum over passes; `dropout`
//! - `sampling_memory`: how much memory sampling passes take
//! - `speed`: measures how fast the GPU copies and multiplies
//! - `*.cu`: kernels, which `.ci/kernels` compiles to `kernels.ptx`; `machine_code`: loads them
//!
//! `crate::mixers` has attention and recurrent layers. `half` rows are bf16, `low` columns are x Aᵀ of a LoRA pair, and `turns`
//! are the angles of the rotary embedding.

pub(crate) mod backward;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod blocks;
#[allow(unsafe_code, reason = "cuBLASLt is C")]
mod cublaslt;
#[allow(unsafe_code, reason = "as above")]
mod dropout;
#[allow(unsafe_code, reason = "the driver is C")]
pub(crate) mod gpu;
mod gradients;
mod graphs;
#[allow(unsafe_code, reason = "the driver is C")]
mod growing;
#[allow(unsafe_code, reason = "the driver and cuBLASLt are C")]
mod libraries;
mod machine_code;
#[allow(unsafe_code, reason = "cuBLASLt is C")]
mod matmul;
mod packed;
mod pages;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
pub(crate) mod sampling;
mod sampling_memory;
mod speed;
mod token_sampling;
pub(crate) mod training;
mod vocabulary;
pub(crate) mod weights;
mod workspace;

use std::sync::{Arc, Mutex, Weak};

pub(crate) use gpu::Buffer;
pub use gpu::{Gpu, GpuMemory};
pub(crate) use gradients::CudaGradients;
use graphs::CudaGraphCache;
use matmul::Matmuls;
pub(crate) use pages::CudaPages;
pub(crate) use sampling::PassRows;
pub use sampling_memory::gpu_sampling_bytes;
pub use speed::GpuSpeed;
pub(crate) use token_sampling::{PassOutput, RowRequest};
pub(crate) use training::CudaActivations;
use training::Spare;
pub(crate) use weights::{CudaAdapter, CudaLayer, CudaLinear, HostLinear, HostWeight};
use workspace::Workspace;

use crate::{mixers::recurrent::gpu::CudaRecurrent, rotary::RotaryEmbedding};
use tina_model_files::{Dtype, ModelError, Result, config::ModelConfig};

/// A model's frozen weights on a GPU.
#[derive(Debug)]
pub(crate) struct CudaModel {
    pub(crate) gpu: Arc<Gpu>,
    config: ModelConfig,
    rotary: RotaryEmbedding,
    /// The type in which the weights are stored.
    pub(crate) dtype: Dtype,
    /// Only one pass runs at a time.
    state: Mutex<GpuState>,
}

#[derive(Debug)]
struct Weights {
    /// `[vocab, hidden]`
    embedding: CudaLinear,
    lm_head: Option<CudaLinear>,
    layers: Vec<CudaLayer>,
    norm: Buffer<f32>,
}

impl Weights {
    /// The output projection, `[vocab, hidden]`.
    fn output(&self) -> &CudaLinear {
        self.lm_head.as_ref().unwrap_or(&self.embedding)
    }
}

#[derive(Debug)]
struct GpuState {
    weights: Weights,
    /// The adapter whose weights follow the frozen ones.
    adapter: Weak<CudaAdapter>,
    graphs: CudaGraphCache,
    /// The same GPU with a stream that only records.
    capture_gpu: Gpu,
    matmuls: Matmuls,
    work: Workspace,
    /// The buffers for the logits of a slice of targets.
    vocabulary: Option<Buffer<u8>>,
    /// The memory for the next learning pass.
    spare: Spare,
}

impl CudaModel {
    pub(crate) fn new(
        gpu: &Arc<Gpu>,
        config: &ModelConfig,
        dtype: Dtype,
        embedding: &HostLinear,
        lm_head: Option<&HostLinear>,
        layers: Vec<CudaLayer>,
        norm: &[f32],
    ) -> Result<Self> {
        let mut matmuls = Matmuls::new(gpu)?;
        matmuls.reserve(gpu, &layers, 0)?;
        Ok(Self {
            gpu: Arc::clone(gpu),
            config: config.clone(),
            rotary: RotaryEmbedding::new(config),
            dtype,
            state: Mutex::new(GpuState {
                weights: Weights {
                    embedding: CudaLinear::new(gpu, &[embedding])?,
                    lm_head: lm_head
                        .map(|lm_head| CudaLinear::new(gpu, &[lm_head]))
                        .transpose()?,
                    layers,
                    norm: Buffer::of(gpu, norm)?,
                },
                adapter: Weak::new(),
                graphs: CudaGraphCache::default(),
                capture_gpu: gpu.capture_gpu()?,
                matmuls,
                work: Workspace::default(),
                vocabulary: None,
                spare: Spare::default(),
            }),
        })
    }

    /// Refuses models whose shapes the kernels don't support.
    pub(crate) fn check(config: &ModelConfig) -> Result<()> {
        CudaRecurrent::check(config)?;
        let group = config.heads / config.kv_heads.max(1);
        let fits = [64, 128, 256].contains(&config.head_dim)
            && config.hidden_size.is_multiple_of(64)
            && config.intermediate_size.is_multiple_of(64)
            && group <= 16;
        if fits {
            return Ok(());
        }
        Err(ModelError::Unsupported(format!(
            "on a GPU, heads of {} values, {group} queries a key, rows of {} and {}; heads are of 64, 128 or 256, \
             with at most 16 queries a key, and rows a multiple of 64",
            config.head_dim, config.hidden_size, config.intermediate_size
        )))
    }
}
