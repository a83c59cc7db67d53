//! The sampling engine. It samples completions of many prompts together from one model (continuous batching).
//!
//! [`Engine::submit`] takes a [`Request`]: a prompt, and how to continue it. Each [`Engine::step`] computes one pass
//! of the model, which gives every running sequence its next token, and returns [`Event`]s. Rollout workers, `tina
//! serve`, the Tinker API and `tina sample` all use it. [`EngineThread`] runs it beside async code.
//!
//! The first four modules are pure:
//! - `scheduler`: decides who runs, who is preempted, and which rows a pass computes.
//! - [`seed`]: the random numbers of a completion.
//! - [`stop`]: finds stop strings in the text as tokens come.
//! - `sequence`: one completion with its tokens, log-probs and end.
//! - `request`: the inputs and outputs of an engine.
//! - `engine`: carries out the scheduler's decisions on a `Decoder` and its KV cache.
//! - `thread`: runs an engine on its own thread.

mod engine;
mod request;
mod scheduler;
pub mod seed;
mod sequence;
pub mod stop;
#[cfg(test)]
mod testing;
mod thread;

pub use engine::{Engine, EngineOptions, Gauges};
pub use request::{Event, PolicyAdapter, Request, distribution_of};
pub use thread::{EngineCommand, EngineThread};
