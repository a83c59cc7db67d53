//! The learner: trains the LoRA adapter on batches of scored completions.
//!
//! [`run()`] is the entry point. It connects to the coordinator, loads the run's model, and trains
//! on one batch after another. Data-parallel [`ranks`] may compute parts of each gradient.
//!
//! The learner guarantees the following:
//! - The same batch on the same state gives the same adapter bytes, resumed or not, with one rank
//!   or several.
//! - A batch is trained on only if its tokens were sampled by versions that the run allows.
//! - When a step is checkpointed, the checkpoint is on disk before the next step begins.
//!
//! - `service`: carries messages between the coordinator and the run
//! - [`LearnerRun`]: wraps the trainer (`tina-trainer`), which implements losses, gradients and the
//!   optimizer. `run` starts and resumes it from a [`LearnerModel`] and a [`checkpoint`], and
//!   `step` trains on one batch, with SFT or GRPO. `replay` repeats a recorded step with its own settings.
//! - [`batch`] validates an incoming batch, `objective` assigns advantages and loss weights, and
//!   `grammars` handles completions from constrained decoding.
//! - [`settings`] is the learner's view of the run's config, and [`schedule`] is the learning rate
//!   schedule.

pub mod batch;
pub mod checkpoint;
mod entropy_bonus;
mod error;
mod grammars;
mod host;
mod kl_subsample;
mod model;
mod objective;
pub mod ranks;
mod reference;
mod replay;
mod run;
mod sampler_check;
pub mod schedule;
mod seed;
mod self_imitation;
mod service;
pub mod settings;
mod step;
mod teacher;
mod temperature;
#[cfg(test)]
mod testing;

pub use error::{Incompatibility, LearnerError};
pub use model::LearnerModel;
pub use run::LearnerRun;
pub use service::{LearnerOptions, run};
pub use teacher::UnfitTeacher;
