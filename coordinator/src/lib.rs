//! The coordinator sends prompts to rollout workers, has their completions scored, streams the groups
//! to the learner, and records everything in a journal from which a run can be resumed.
//!
//! - [`run()`] in `training` executes a training run. `start` loads and checks its config and inputs,
//!   and `initial_policy` measures the policy that it starts from.
//! - [`evaluation`] executes a run without a learner, for `tina-eval`.
//! - `driver` is the event loop of both. It executes the decisions of [`tina_scheduler`], has
//!   [`tina_scoring`] compute rewards, and reports progress as [`RunEvent`]s. [`caller`] lets a Python
//!   script drive it.
//! - [`services`] has the gRPC services, and `supervise` restarts local processes.
//! - `replay` finds the prompts of a recorded step.
//! - [`error`] lists what can fail, and [`StopRequests`] counts the user's requests to stop.

mod driver;
pub mod error;
pub mod evaluation;
mod initial_policy;
mod replay;
pub mod services;
mod start;
mod stop_requests;
mod supervise;
mod training;

pub use driver::{RunEvent, RunSummary, caller};
pub use error::{CoordinatorError, Interruption};
pub use start::{
    check::{StartFrom, explain_config, load_config, locate_config, resolve_settings},
    derive::{fill_unset, learning_rate},
    devices::{Fallbacks, LocalDevices},
    preflight::{Input, InputDigests, Preflight, changed_programs, preflight},
    weight_type::widest_that_fits,
};
pub use stop_requests::StopRequests;
pub use training::{CoordinatorOptions, run};
