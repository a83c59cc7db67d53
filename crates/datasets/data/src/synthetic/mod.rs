//! Synthetic data generation for `tina init --generator`. A larger teacher model generates training
//! examples from tool definitions or a few seed rows, for distillation into the fine-tuned model.
//!
//! - [`GenerationTask`] describes what to generate, and the quota for each function or label. It
//!   does no I/O.
//! - `batch` builds a request for a few examples and parses the reply. It does no I/O.
//! - [`SyntheticDataGenerator`] requests batches, verifies each example, and appends the valid ones
//!   to a file.
//! - [`RemoteModel`] is a client for an OpenAI-compatible API. It caches replies, so that no
//!   request is paid for twice. `tina eval --against` also uses it.

mod batch;
mod error;
mod generator;
mod lines;
mod remote;
mod task;

pub use error::{FileError, GenerationError, RemoteError};
pub use generator::{GenerationReport, SyntheticDataGenerator};
pub use remote::{Price, RemoteFinish, RemoteModel, RemotePrompt, RemoteReply};
pub use task::GenerationTask;
