//! The learner: trains the LoRA adapter on batches of scored completions.
//!
//! [`run()`] is a learner's whole life. It connects to the coordinator, loads the run's model, and trains on
//! one batch after the other. Other ranks ([`ranks`]) may compute parts of its gradients.
//!
//! What always holds:
//! - The same batch on the same state gives the same adapter bytes, resumed or not, with one rank or
//!   several.
//! - A batch is trained on only if its tokens were sampled by versions that the run allows.
//! - If a step has a checkpoint, that is on disk before the next step begins.
//!
//! - `service`: carries messages between the coordinator and the run
//! - [`LearnerRun`]: the run, around the trainer (`tina-trainer`), which has losses, gradients and the
//!   optimiser. It begins and continues in `run`, with [`Model`] and [`checkpoint`]; its steps are in `grpo`.
//! - [`batch`]: a batch, checked as it arrives. `objective`: its completions with advantages and weights.
//!   `grammars`: completions that had to have a form.
//! - [`settings`]: the run's config, as the learner uses it. [`schedule`]: the learning rate.

pub mod batch;
pub mod checkpoint;
mod error;
mod grammars;
mod grpo;
mod host;
mod model;
mod objective;
pub mod ranks;
mod run;
pub mod schedule;
mod seed;
mod service;
pub mod settings;
mod teacher;
#[cfg(test)]
mod testing;

pub use error::LearnerError;
pub use model::Model;
pub use run::LearnerRun;
pub use service::{LearnerOptions, run};
