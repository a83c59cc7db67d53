//! The policy: a frozen language model with a LoRA adapter, for sampling and for training.
//!
//! - [`ModelSource`], [`open()`], [`Tokenizer`], [`ChatTemplate`]: a model's files, read by
//!   `crates/model-files`.
//! - [`Decoder`]: the transformer. [`Decoder::advance`] runs prefill and decode steps over a paged
//!   [`KvCache`], and [`Decoder::forward`] returns [`SavedActivations`] for the backward pass.
//! - `cpu`: the layers on a CPU, with the functions of [`kernels`]. `cuda`: the layers on a GPU.
//! - `mixers`: attention and recurrent layers. `rotary`: the rotary position embedding (RoPE).
//! - [`self_test()`]: compares a GPU with the CPU. [`Decoder::load_verified`] runs it.
//! - [`Export`]: a model with its adapter merged in, for other programs.
//! - [`Adapter`]: LoRA weights. [`Distribution`]: how tokens are sampled from logits.

mod adapter;
mod control_groups;
mod cpu;
mod cuda;
mod decoder;
mod dropout;
mod export;
mod kv;
mod load;
mod memory;
mod merged;
mod mixers;
mod packed_rows;
mod ranked;
mod rotary;
mod self_test;
mod shared;
mod training;

pub use adapter::{Adapter, AdapterFolder};
pub use control_groups::memory_kills;
pub use cuda::{Gpu, GpuMemory, GpuSpeed, gpu_sampling_bytes};
pub use decoder::{Decoder, PREFILL_ROWS};
pub use dropout::Dropout;
pub use export::Export;
pub use kv::{KvCache, PendingPrefill, PromptKv, shared_prefix_len};
pub use load::{Device, LoadOptions, check_gpu, gpu_memory, parse_device};
pub use memory::{PassMemory, PassShape, cpu_available};
pub use packed_rows::{PackedRows, Target};
pub use ranked::PositionLogProbs;
pub use self_test::{CheckResult, SelfTestReport, self_test};
pub use tina_kernels as kernels;
pub use tina_kernels::distribution::{
    AllowedTokens, Distribution, NextToken, SampleSpec, Sampled, SamplingScratch, TokenLogProb,
    each_row,
};
pub use tina_model_files::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, ChatMessage, ChatTemplate, Dtype, ExportDtype, LoraConfig,
    LoraModule, ModelConfig, ModelError, ModelSource, OpenedModel, Result, SamplingDefaults,
    TextModel, TextStream, Tokenizer, WordEncoder, cache_folder,
    config::{
        Activation, Architecture, Multipliers, QueryScaling, Recurrent, RopeScaling, RopeVariant,
        SlidingWindow, stop_token_ids,
    },
    gguf::quantize_blocks,
    hf_folder::TEMPLATE as CHAT_TEMPLATE,
    open, open_text,
    source::{file_digest, model_files},
    weights::{
        MapWeights, Weights,
        blocks::{Bits, BlockFormat, Blocks},
    },
};
pub use training::{ForwardOptions, Gradients, SavePolicy, SavedActivations};
