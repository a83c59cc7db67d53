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
//!   optimizer. `run` starts and resumes it from a [`LearnerModel`] and a [`checkpoint`].
//! - [`batch`] validates an incoming batch, and `algorithm` trains on it. `replay` repeats a recorded step
//!   with its own settings and model.
//! - [`settings`] is the learner's view of the run's config.

mod algorithm;
pub mod batch;
pub mod checkpoint;
mod error;
mod host;
mod model;
pub mod ranks;
mod replay;
mod run;
mod sampler_check;
mod seed;
mod service;
pub mod settings;
#[cfg(test)]
mod testing;

pub use algorithm::teacher::UnfitTeacher;
pub use error::{Incompatibility, LearnerError};
pub use model::LearnerModel;
pub use run::LearnerRun;
pub use service::{LearnerOptions, run};
