//! The persistent state of a run. The coordinator, the Tinker API, the dashboard, reports and
//! exports write or read it.
//!
//! - [`folder`] defines the layout of the run directory and its lock.
//! - [`journal`] is the run's database. [`journal::Journal`] writes it, and
//!   [`journal::JournalReader`] reads it.
//! - [`adapters`] stores adapters on disk, `links` moves `best` and `latest`, and [`atomic`] replaces
//!   files and directories atomically.
//! - [`corrections`] counts the user's feedback, and [`improvement`] stores what `tina improve`
//!   makes of it.
//! - [`Completion`] is a scored rollout, and `ids` identifies steps, groups and samples.
//!   [`Comparison`] aggregates rewards for comparison within a group.
//! - [`measure`] is the figure by which a run's evaluations are compared, made from each completion's
//!   [`outcome`]. [`unscored`] keeps a missing score from looking like 0.
//! - [`summary`] summarizes steps and evaluations, and [`notes`] diagnoses training problems.
//!   [`bottleneck`] names the phase that limits the run's speed, and [`forecast`] compares layouts of
//!   devices.
//!   [`answers`] aggregates answers across examples, and [`statistics`] computes pass@1 and pass@k.
//!   [`task_metrics`] formats the metrics of the run's task, and [`caveats`] qualifies the figures.
//! - [`fork`] starts a run from a step of another, and `rescue` suggests such a fork after a collapse.
//!   [`settings_history`] knows the config of each step.
//! - [`provenance`] records what an adapter was trained on, and [`RunIdentity`] tells a run from the
//!   one that replaces it.
//! - [`attempt`] records whether the run is in progress, and its [`EndReason`]. [`messages`] stores
//!   its warnings and the error of a failed run.

pub mod adapters;
pub mod answers;
pub mod atomic;
pub mod attempt;
pub mod bottleneck;
pub mod caveats;
mod comparison;
mod completion;
pub mod corrections;
mod end;
pub mod folder;
pub mod forecast;
pub mod fork;
mod identity;
mod ids;
pub mod improvement;
pub mod journal;
mod links;
pub mod measure;
pub mod messages;
pub mod notes;
pub mod outcome;
pub mod provenance;
mod questions;
mod regression;
pub mod repeats;
mod rescue;
pub mod settings_history;
pub mod statistics;
pub mod summary;
pub mod task_metrics;
pub mod unscored;

pub use comparison::{Comparison, NormalizedReward};
pub use completion::{Completion, LOGPROB_SLACK, RewardValue};
pub use end::{EndReason, RunLifecycle, StopCause};
pub use identity::RunIdentity;
pub use ids::{GroupId, Purpose, RoundId, SampleId, Version};
pub use questions::questions;
