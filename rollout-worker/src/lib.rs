//! The rollout worker: samples completions for a coordinator.
//!
//! [`run`] connects to the coordinator, loads the run's model, and then loads adapters and samples
//! completions as the coordinator commands. The inference engine is in `tina-sampler`.
//!
//! The modules are listed from those without I/O to those that use sockets and threads:
//! - [`check`] validates the coordinator's messages before memory is allocated for them.
//! - `samples`: the samples that the coordinator has asked for, until they are acknowledged.
//! - `state`: which actions follow from each command and event.
//! - `fetch` obtains new adapters, `stored` reads them from `run.store`, and `adapter` prepares
//!   them while the engine keeps sampling.
//! - `model` loads the base model, which `model_download` can copy from the coordinator.
//!   `switch_check` tests that PyTorch decodes with the adapter that it is given.
//! - `service`: carries the actions out. `error`: the errors that end the worker.

mod adapter;
pub mod check;
mod error;
mod fetch;
mod model;
mod model_download;
mod samples;
mod service;
mod state;
mod stored;
mod switch_check;
#[cfg(test)]
mod testing;

pub use error::{EngineError, LocalModelError, ProtocolError, WorkerError};
pub use model_download::DownloadError;
pub use service::{WorkerOptions, run};
pub use switch_check::SwitchFault;
