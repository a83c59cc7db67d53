//! A Tinker API server for one base model (`tina tinker`), for custom training loops in Python.
//!
//! These modules need no model:
//! - [`wire`] has the SDK's protobuf messages, and `requests` its JSON bodies. [`check`] parses
//!   both for fuzzing.
//! - `loss` maps loss names to objectives. `sequences` converts the SDK's training data.
//! - `calls` orders and deduplicates calls, and stores their results.
//!
//! These modules use the model or the disk:
//! - `training` wraps `tina-trainer` for one LoRA adapter. `store` saves checkpoints.
//! - `models` executes each model's calls in order. `record` logs its steps for `tina show`.
//! - `samplers` generates completions from adapter snapshots.
//! - `service` implements the API's operations, with `listing` and `download` for checkpoints.
//!   `server` has the HTTP routes.

mod calls;
pub mod check;
mod download;
mod listing;
mod loss;
mod models;
mod record;
mod requests;
mod samplers;
mod sequences;
mod server;
mod service;
mod store;
mod training;
pub mod wire;

use std::{io, path::PathBuf};

use tina_net::listener::ListenError;

pub use server::serve;
pub use service::TinkerOptions;
pub use store::remove_snapshots;

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("{folder}: can't store checkpoints in this folder: {source}")]
    Folder { folder: PathBuf, source: io::Error },
}
