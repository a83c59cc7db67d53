//! The data that a run stores. The coordinator, the Tinker API, the page, reports and exports write
//! or read it.
//!
//! - [`folder`]: the run's folder, the names of what is in it, and its lock.
//! - [`journal`]: the run's database. [`journal::Journal`] writes it, [`journal::Reader`] reads it.
//! - [`adapters`]: adapters on disk. [`atomic`]: files and folders that are replaced whole or not at all.
//! - [`Completion`]: a completion of the run. `ids`: what steps, groups and samples are called.
//!   [`Comparison`]: by which value the completions of a group are compared.
//! - [`summary`]: what the records of steps and evaluations say. [`notes`]: what of that is wrong, and what helps.
//!   [`answers`]: what is answered to many problems. [`statistics`]: pass@1, pass@k.
//! - [`messages`]: the run's warnings, and why it failed.

pub mod adapters;
pub mod answers;
pub mod atomic;
mod comparison;
mod completion;
pub mod folder;
mod ids;
pub mod journal;
pub mod messages;
pub mod notes;
mod questions;
pub mod statistics;
pub mod summary;

pub use comparison::Comparison;
pub use completion::{Completion, LOGPROB_SLACK, RewardValue};
pub use ids::{GroupId, Purpose, RoundId, SampleId, Version};
pub use questions::questions;
