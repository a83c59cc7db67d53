//! The policy: a frozen language model with a LoRA adapter, for sampling and for training.
//!
//! - [`ModelSource`], [`open()`], [`Tokenizer`], [`ChatTemplate`]: a model's files, read by
//!   `crates/engine/model-files`.
//! - [`Decoder`]: the transformer. [`Decoder::advance`] runs prefill and decode steps over a paged
//!   [`KvCache`], and [`Decoder::forward`] returns [`SavedActivations`] for the backward pass.
//! - `backend`: the trait that computes a [`Decoder`]'s passes. Its implementations are `cpu`, with
//!   the functions of [`kernels`], `cuda` and `torch`. A [`Device`] chooses one, and
//!   [`TorchFallback`] decides when `cuda:N` needs PyTorch.
//! - [`self_test()`]: compares a GPU with the CPU. [`Decoder::load_verified`] runs it.
//!   [`check_at_real_size`] compares a loaded model with itself, at the batch sizes of a run.
//! - [`Export`]: a model with its adapter merged in, for other programs. [`Retention`]: how much of
//!   the adapter survives rounding.
//! - [`Adapter`]: LoRA weights. [`Distribution`]: how tokens are sampled from logits.
//! - [`PassMemory`], [`StepMemory`] and [`gpu_plan`]: the memory of a micro-batch, of a training
//!   step, and of a whole run on one GPU.
//! - [`ModelWork`]: the FLOPs and bytes that passes need. [`GpuKind`]: a card's peaks.
//! - [`Updates`]: tells a rollout worker when a learner in the same process needs the device.
//!   [`WorkerAdapter`] lends that worker's adapter to a learner rank.

mod adapter;
mod attention;
mod backend;
mod control_groups;
mod cpu;
mod cuda;
mod datasheets;
mod decoder;
mod device;
mod dropout;
mod export;
mod fallback;
pub mod gpu_plan;
mod gradients;
mod kv;
mod load;
mod memory;
mod merged;
mod packed_rows;
mod ranked;
mod real_model;
mod real_size;
mod retention;
mod rotary;
mod sampling_check;
mod shared;
mod step_memory;
mod top_k;
mod torch;
mod training;
mod updates;
mod utilization;
mod vectors;
mod worker_adapter;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use adapter::{Adapter, AdapterFolder};
pub use control_groups::memory_kills;
pub use cuda::{
    CheckResult, Gpu, GpuGradient, GpuMemory, GpuMoments, GpuSpeed, GpuUnavailable, OperationTime,
    SelfTestReport, Workbench, gpu_logit_chunk_rows, gpu_sampling_bytes, self_test,
};
pub use datasheets::{GpuKind, UnknownGpu};
pub use decoder::{Decoder, PREFILL_ROWS};
pub use device::{Device, DeviceUnavailable, gpu_memory, gpu_name};
pub use dropout::Dropout;
pub use export::Export;
pub use fallback::{BackendNeeds, FallbackError, FallbackReason, TorchFallback, TorchObstacle};
pub use gradients::Gradients;
pub use kv::{KvCache, PendingPrefill, PromptKv, shared_prefix_len};
pub use load::LoadOptions;
pub use memory::{PassMemory, PassShape, cpu_available};
pub use packed_rows::{PackedRows, Target};
pub use ranked::PositionLogProbs;
pub use real_size::{Comparison, Part, RealSizeReport, check_at_real_size};
pub use retention::Retention;
pub use shared::SharedAdapter;
pub use step_memory::{StepMemory, gpu_gradient_bytes, gpu_micro_batch_tokens, reduction_depth};
pub use tina_base::device::DeviceName;
pub use tina_kernels as kernels;
pub use tina_kernels::{
    distribution::{
        AllowedTokens, Distribution, NextToken, SampleSpec, Sampled, SamplingScratch, TokenLogProb,
        each_row,
    },
    operations::OperationCounter,
};
pub use tina_model_files::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, BatchSizes, ChatMessage, ChatRole, ChatTemplate, ChatToolCall,
    Dtype, ExportDtype, GpuWorkload, LongerContext, LoraConfig, LoraModule, ModelConfig,
    ModelError, ModelSource, OpenedModel, Result, SamplingDefaults, TemplateDialect, TextModel,
    TextStream, Tokenizer, TrainingSizes, WordEncoder, YarnFrom,
    config::{
        Activation, Architecture, Multipliers, QueryScaling, Recurrent, RopeScaling, RopeVariant,
        SharedKv, SlidingWindow, stop_token_ids,
    },
    end_tokens,
    gguf::quantize_blocks,
    hf_folder::{TEMPLATE as CHAT_TEMPLATE, write_adapter_tokenizer},
    open, open_text, open_text_in_dialect,
    source::{SavedTemplate, file_digest, model_files},
    tensors::with_slices,
    weights::{
        MapWeights, Weights,
        blocks::{Bits, BlockFormat, Blocks},
    },
};
pub use top_k::{TopK, TopKRequest};
pub use torch::torch_self_test;
pub use training::{ForwardOptions, PredictGrads, SavePolicy, SavedActivations};
pub use updates::{SamplingPause, Updates};
pub use utilization::{ModelWork, PassFlops, quantized_bytes};
pub use worker_adapter::{AdapterLoad, WorkerAdapter};

/// Locks a mutex even if it is poisoned. These mutexes guard only buffers, which stay valid after a
/// panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
