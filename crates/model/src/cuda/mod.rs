//! The CUDA backend. Weights and activations are bf16, with f32 accumulation. The kernels are
//! batch-invariant: a token's result doesn't depend on the other tokens in its pass.
//!
//! - `gpu`: the device, its memory and kernel launches; `libraries`: finds the driver and cuBLASLt;
//!   `cublaslt`: bindings
//! - `context`: opens a GPU that may be exclusive or busy; `pool`: gets freed memory back
//! - `dispatch`: the fallbacks that the self-test can choose; `switches`: forcing them
//! - `weights`: frozen weights with fused LoRA; `quantized`: block-quantized weights
//! - `matmul`: chooses cuBLASLt's algorithms; `matmul_descriptor`: the calls for one shape
//! - `pages`: the paged KV cache; `growing`: its memory, which grows in place
//! - `sampling`: prefill and decode passes; `token_sampling`: samples tokens from logits;
//!   `workspace`: the buffers of a pass; `graphs`: CUDA graphs for decode steps
//! - `training`: training passes; `packed`: sequence packing; `vocabulary`: log-probs and their
//!   gradient; `backward` and `linear_backward`: the backward pass; `gradients`: gradient
//!   accumulation; `dropout`: LoRA dropout
//! - `top_k`: the log-probs of k tokens and of the rest, for distillation
//! - `sampling_memory`: estimates the memory of sampling passes
//! - `speed`: measures memory bandwidth and matmul throughput
//! - `kernels/`: the sources, which `.ci/kernels` compiles to `kernels.ptx`; `machine_code`: loads them
//! - `mixers`: attention and the recurrent layers
//! - `backend`: the implementation of the trait; `load`: uploads the weights; `memory`: its estimates
//! - `self_test`: compares the kernels with the CPU's
//!
//! docs/kernels.md has a map of the kernels. A row is the activation vector of one token. The LoRA
//! down-projection x Aᵀ takes `lora_cols` columns after each row of x.

mod backend;
pub(crate) mod backward;
#[allow(unsafe_code, reason = "the driver is C")]
mod context;
#[allow(unsafe_code, reason = "cuBLASLt is C")]
mod cublaslt;
mod dispatch;
mod dropout;
#[allow(unsafe_code, reason = "the driver is C")]
pub(crate) mod gpu;
mod gradients;
mod graphs;
#[allow(unsafe_code, reason = "the driver is C")]
mod growing;
#[allow(unsafe_code, reason = "the driver and cuBLASLt are C")]
mod libraries;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod linear_backward;
mod load;
mod machine_code;
mod matmul;
#[allow(unsafe_code, reason = "cuBLASLt is C")]
mod matmul_descriptor;
mod memory;
mod mixers;
mod packed;
mod pages;
#[allow(unsafe_code, reason = "the driver is C")]
mod pool;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod quantized;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
pub(crate) mod sampling;
mod sampling_memory;
mod self_test;
mod speed;
mod switches;
mod token_sampling;
mod top_k;
pub(crate) mod training;
mod unavailable;
mod vocabulary;
pub(crate) mod weights;
mod workspace;

use std::sync::{Arc, Mutex, Weak};

pub(crate) use backend::{load, prepare_adapter};
pub(crate) use dispatch::{GRAPH, MATMUL};
pub(crate) use gpu::Buffer;
pub use gpu::{Gpu, GpuMemory};
pub(crate) use gradients::CudaGradients;
use graphs::CudaGraphCache;
use matmul::Matmuls;
pub(crate) use pages::CudaPages;
pub(crate) use sampling::PassRows;
pub use sampling_memory::gpu_sampling_bytes;
pub use self_test::{CheckResult, SelfTestReport, self_test};
pub(crate) use self_test::{Coverage, pass_self_test};
pub use speed::GpuSpeed;
pub(crate) use switches::GpuSwitches;
pub(crate) use token_sampling::{PassOutput, RowRequest};
pub(crate) use training::CudaActivations;
use training::Spare;
pub use unavailable::GpuUnavailable;
pub use vocabulary::gpu_logit_chunk_rows;
pub(crate) use weights::{CudaAdapter, CudaLayer, CudaLinear, HostLinear, HostWeight};
use workspace::Workspace;

use crate::{cuda::mixers::recurrent::CudaRecurrent, rotary::RotaryEmbedding};
use tina_model_files::{Dtype, ModelError, Result, config::ModelConfig};

/// A model's frozen weights on a GPU.
#[derive(Debug)]
pub(crate) struct CudaModel {
    pub(crate) gpu: Arc<Gpu>,
    config: ModelConfig,
    rotary: RotaryEmbedding,
    /// The type in which the weights are stored.
    pub(crate) dtype: Dtype,
    /// The mutable state that passes share. The mutex lets only one pass run at a time.
    state: Mutex<GpuState>,
}

#[derive(Debug)]
struct Weights {
    /// The token embedding table, `[vocab, hidden]`.
    embedding: CudaLinear,
    lm_head: Option<CudaLinear>,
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
struct GpuState {
    weights: Weights,
    /// The adapter whose B matrices are currently fused into the frozen weights.
    adapter: Weak<CudaAdapter>,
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
                    norm: Buffer::from_slice(gpu, norm)?,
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

    /// Rejects models whose shapes the kernels don't support.
    pub(crate) fn check(config: &ModelConfig) -> Result<()> {
        config.check_native()?;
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
            "this model has attention heads of {} values, {group} query heads per KV head, hidden size {} and \
             intermediate size {}. The GPU kernels need a head dimension of 64, 128 or 256, at most 16 \
             query heads per KV head, and sizes that are multiples of 64",
            config.head_dim, config.hidden_size, config.intermediate_size
        )))
    }
}
