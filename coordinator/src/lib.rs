//! The coordinator orchestrates RL training. It sends prompts to rollout workers, scores their
//! completions, sends batches to the learner, and records everything in a journal
//! (`tina-run-state`) from which a run can be resumed.
//!
//! - [`run()`] in `training` executes a training run, and [`evaluation`] scores adapters on
//!   benchmark suites. Both use `driver`, which connects the scheduler, scoring and the journal,
//!   and reports progress as [`RunEvent`]s.
//! - [`tina_scheduler`] makes all scheduling decisions as a pure state machine, which is tested by
//!   simulation with injected faults.
//! - [`scoring`] computes rewards, and [`environment`] runs multi-turn episodes. `programs` manages
//!   the user's processes for both, and `program_files` notices when their files change.
//! - [`Caller`] connects a run to the Python script that drives it.
//! - `inputs` loads the tokenizer and the dataset, and checks those of a resumed run.
//!   [`preflight()`] makes the checks of a start without starting.
//! - `fork` checks a run that starts from a step of another, `history` continues the record of a run's
//!   settings, and `replay` finds the prompts of a recorded step.
//! - `teacher` validates the teacher model for on-policy distillation, and `given_adapters` the
//!   adapters that a config names.
//! - `records` computes the metrics of steps and evaluations.
//! - [`services`] has the gRPC services, and `supervise` restarts local processes.
//! - `weight_type` selects a quantization of the base weights for small GPUs.
//! - [`load_config`] loads and validates a config, and [`fill_unset`] derives defaults from the
//!   model.

mod caller;
mod check;
mod derive;
mod driver;
pub mod environment;
pub mod evaluation;
mod fork;
mod given_adapters;
mod history;
mod inputs;
mod overwrite;
mod preflight;
mod program_files;
mod programs;
mod records;
mod replay;
pub mod scoring;
pub mod services;
mod stop_requests;
mod supervise;
mod teacher;
mod training;
mod weight_type;

pub use caller::{Caller, CallerInput, CallerOptions};
pub use check::{
    explain_config, load_config, load_config_before_resume, load_forked_config, load_resumed_config,
};
pub use derive::fill_unset;
pub use driver::{
    CoordinatorError, Interruption, RunEvent, RunSummary, missing_tracker_warning, restore,
};
pub use preflight::{Input, InputDigests, Preflight, changed_programs, preflight};
pub use stop_requests::StopRequests;
pub use tina_run::parse_config;
pub use training::{CoordinatorOptions, run};
pub use weight_type::widest_that_fits;
