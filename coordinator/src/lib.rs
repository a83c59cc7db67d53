//! The coordinator sends prompts to rollout workers, has their completions scored, streams the groups
//! to the learner, and records everything in a journal from which a run can be resumed.
//!
//! - [`run()`] in `training` executes a training run. `start` loads and checks its config and inputs,
//!   and [`initial_policy`] measures the policy that it starts from.
//! - [`driver`] is the event loop. It executes the decisions of [`tina_scheduler`], has
//!   [`tina_scoring`] compute rewards, and reports progress as [`RunEvent`]s. `tina-eval` uses it too.
//! - [`services`] has the gRPC services, and `supervise` restarts local processes.
//! - [`environment`] serves the model calls of multi-turn episodes.
//! - [`metrics`] computes the records of steps and evaluations, and `replay` finds the prompts of a
//!   recorded step.

pub mod driver;
pub mod environment;
pub mod initial_policy;
pub mod metrics;
mod replay;
pub mod services;
pub mod start;
mod stop_requests;
mod supervise;
mod training;

pub use driver::{
    CoordinatorError, Interruption, RunEvent, RunSummary, missing_tracker_warning, restore,
};
pub use start::{
    check::{
        explain_config, load_config, load_config_before_resume, load_forked_config,
        load_resumed_config,
    },
    derive::fill_unset,
    preflight::{Input, InputDigests, Preflight, changed_programs, preflight},
    weight_type::widest_that_fits,
};
pub use stop_requests::StopRequests;
pub use training::{CoordinatorOptions, run};
