//! The coordinator sends prompts to rollout workers, has their completions scored, streams the groups
//! to the learner, and records everything in a journal from which a run can be resumed.
//!
//! - [`run()`] in `training` executes a training run. [`tina_prepare`] loads and checks its config and
//!   inputs, and `initial_policy` samples the policy that it starts from.
//! - [`evaluation`] executes a run without a learner, for `tina-eval`.
//! - `driver` is the event loop of both. It executes the decisions of [`tina_scheduler`], has
//!   [`tina_scoring`] compute rewards, and reports progress as [`RunEvent`]s. [`caller`] lets a Python
//!   script drive it.
//! - [`services`] has the gRPC services, and `supervise` restarts local processes.
//! - [`error`] lists what can fail.

mod driver;
pub mod error;
pub mod evaluation;
mod initial_policy;
pub mod services;
mod supervise;
mod training;

pub use driver::{RunEvent, RunSummary, TeacherKl, caller};
pub use error::{CoordinatorError, Interruption};
pub use tina_run::StopRequests;
pub use training::{CoordinatorOptions, run};
