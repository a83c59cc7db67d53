//! Finds, reads and writes model files. The forward pass, adapters and devices are in
//! `crates/engine/model`.
//!
//! - [`ModelSource`] and [`open()`] locate a model in a folder, a GGUF file, the Hub or a Python
//!   package.
//! - [`config`] reads hyperparameters from `config.json` or GGUF. [`config::FAMILIES`] lists the
//!   supported architectures.
//! - [`Tokenizer`] and [`ChatTemplate`] convert between messages, text and tokens.
//! - [`weights`] loads tensors by name. [`gguf`] reads and writes llama.cpp's format, and
//!   [`hf_folder`] writes a folder for `transformers`.
//! - [`TokenRows`] measures whether a model was trained on a token, and [`end_tokens`] lists those
//!   that end a turn or a text.
//! - [`LoraConfig`] has the hyperparameters of a LoRA adapter, and [`GpuWorkload`] describes what a
//!   run places on a GPU.

mod chat;
pub mod config;
mod dtype;
pub mod end_tokens;
mod error;
pub mod gguf;
pub mod hf_folder;
pub mod lora;
mod lora_targets;
mod reply_format;
mod sampling_defaults;
pub mod source;
mod stored_as;
pub mod tensors;
mod tokenizer;
mod untrained;
pub mod weights;
mod workload;

use tina_kernels as kernels;

pub use chat::{ChatMessage, ChatRole, ChatTemplate, ChatToolCall, TemplateDialect};
pub use config::{CAUSAL_LM_CLASS, ContextScaling, LongerContext, ModelConfig, YarnFrom};
pub use dtype::Dtype;
pub use error::{ModelError, Result};
pub use lora::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, LoraConfig, LoraModule};
pub use lora_targets::{LoraPart, LoraTarget};
pub use sampling_defaults::SamplingDefaults;
pub use source::{
    ModelSource, OpenedModel, TextModel, open, open_in_dialect, open_text, open_text_in_dialect,
};
pub use stored_as::{ExportDtype, rounded};
pub use tokenizer::{TextStream, Tokenizer, WordEncoder};
pub use untrained::{TokenMatrix, TokenRows};
pub use workload::{BatchSizes, GpuWorkload, MICRO_BATCH_TOKENS, TrainingSizes};
