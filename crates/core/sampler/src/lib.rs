//! The inference engine. It samples completions of many prompts from one model, with continuous
//! batching, chunked prefill, prefix caching and a paged KV cache.
//!
//! [`Engine::submit`] takes a [`Request`], which is a prompt with its sampling parameters. Each
//! [`Engine::step`] runs one forward pass, gives every running sequence its next tokens, and returns
//! [`Event`]s. Rollout workers, `tina serve`, the Tinker API and `tina sample` all use the engine.
//! [`EngineThread`] makes it usable from async code.
//!
//! The first five modules contain only logic, with no I/O and no model calls:
//! - `scheduler`: decides which sequences run, which are preempted, and what each forward pass
//!   computes.
//! - [`seed`]: the random numbers of a completion.
//! - [`stop`]: finds stop strings in the text as tokens come.
//! - [`speculation`]: drafts tokens from a table of n-grams.
//! - `sequence`: tracks one completion's tokens, log-probs and finish reason.
//! - `request`: the inputs and outputs of an engine. `error`: why a completion has failed.
//! - `engine`: carries out the scheduler's decisions on a `Decoder` and its KV cache.
//! - `thread`: runs an engine on its own thread, and `pass_meter` measures its speed.

mod engine;
mod error;
mod pass_meter;
mod request;
mod scheduler;
pub mod seed;
mod sequence;
pub mod speculation;
pub mod stop;
#[cfg(test)]
mod testing;
mod thread;

pub use engine::{DecodingTime, Engine, EngineOptions, Gauges};
pub use error::SampleError;
pub use pass_meter::PassMeter;
pub use request::{Event, PolicyAdapter, Request, sampling_distribution};
pub use scheduler::QueueFull;
pub use thread::{EngineCommand, EngineThread};
