//! A run as it is stored. The coordinator and the Tinker API write it, and every command that takes a
//! run reads it.
//!
//! - [`open`] is the one way for a command to open a run, and checks that its inputs are unchanged.
//! - [`folder`] defines the layout of the run directory and its lock.
//! - [`journal`] is the run's database. [`journal::Journal`] writes it, and
//!   [`journal::JournalReader`] reads it. [`status`] summarises it.
//! - [`adapters`] stores adapters on disk, `links` moves `best` and `latest`, and [`atomic`] replaces
//!   directories atomically.
//! - [`corrections`] counts the user's feedback, and [`improvement`] stores what `tina improve`
//!   makes of it.
//! - [`fork`] starts a run from a step of another. [`settings_history`] knows the config of each step.
//! - [`provenance`] records what an adapter was trained on, and [`RunIdentity`] tells a run from the
//!   one that replaces it.
//! - [`ProgramIdentity`] tells which code has scored a step. [`working_folder`] remembers where that ran, and
//!   [`teacher_adapter`] keeps the teacher.
//! - [`experiment`] tells whether two runs are seeds of one experiment, and [`sweep_table`] stores the
//!   result of a sweep.
//! - [`public`] has what may be shown of a run to others.
//! - [`rollouts`] exports the completions that the steps sampled, and [`eval_rollouts`] those of
//!   evaluations. [`sampling`] has their parameters.
//! - [`examples`] loads its dataset, and `upgrade` brings whatever is read into today's format.
//! - [`usage_example`] picks a prompt of the run that shows how to use its model.
//! - [`attempt`] records whether the run is in progress, and its [`EndReason`]. [`messages`] stores
//!   its warnings and the error of a failed run, and [`logs`] the output of its child processes.
//! - [`StopRequests`] counts the user's requests to stop it.

pub mod adapters;
pub mod atomic;
pub mod attempt;
pub mod changes;
pub mod corrections;
pub mod eval_rollouts;
pub mod examples;
pub mod experiment;
pub mod folder;
pub mod fork;
mod identity;
pub mod improvement;
pub mod journal;
mod links;
pub mod logs;
pub mod messages;
pub mod open;
mod program_identity;
pub mod provenance;
pub mod public;
pub mod rollouts;
pub mod sampling;
pub mod settings_history;
pub mod status;
mod stop_requests;
pub mod sweep_table;
pub mod teacher_adapter;
mod upgrade;
pub mod usage_example;
pub mod working_folder;

pub use identity::RunIdentity;
pub use program_identity::ProgramIdentity;
pub use stop_requests::StopRequests;
pub use tina_results::end::{EndReason, RunLifecycle, StopCause};
pub use upgrade::teacher_prompts::TeacherPromptRule;
