//! The coordinator: hands prompts to rollout workers, scores their completions, sends batches to the learner, and records
//! everything in a journal (`tina-run-state`) from which a run can be resumed.
//!
//! - `training`: [`run()`], a training run from config to summary. [`evaluation`]: adapters on suites of problems. Both
//!   prepare a run, and `driver` drives it: scheduler, scoring and journal. [`RunEvent`]: what happens meanwhile.
//! - [`tina_scheduler`]: all decisions, as a pure state machine. It is simulated under faults.
//! - [`scoring`]: a completion's rewards. [`environment`]: episodes that a program of the user's plays with the model.
//!   `programs`: the processes behind both.
//! - `teacher`: whether `[teacher]` fits the run's model, and what it reads.
//! - `records`: what is recorded of steps and evaluations.
//! - [`services`]: the gRPC services. `supervise`: the processes of this machine.
//! - `weight_type`: the type of the base weights on a small GPU.
//! - [`load_config`]: loads and checks a run's config. [`fill_unset`]: what follows from its model.

mod check;
mod derive;
mod driver;
pub mod environment;
pub mod evaluation;
mod programs;
mod records;
pub mod scoring;
pub mod services;
mod supervise;
mod teacher;
mod training;
mod weight_type;

pub use check::{
    explain_config, load_config, load_config_before_resume, load_resumed_config, load_run_config,
    parse_config,
};
pub use derive::fill_unset;
pub use driver::{CoordinatorError, RunEvent, RunSummary, restore};
pub use training::{CoordinatorOptions, run};
pub use weight_type::widest_that_fits;
