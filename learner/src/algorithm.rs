//! What the learner computes from a batch. `crates/core/batch` has each method's counterpart on the coordinator.
//!
//! - `step` trains on one batch, with SFT or GRPO, and `objective` assigns its advantages and loss weights.
//! - `teacher`, `entropy_bonus` and `self_imitation` each add their method to those.
//! - `reference` and `kl_subsample` serve the KL penalty.
//! - `temperature` and `grammars` adapt the distribution of a completion's tokens.
//! - `schedule` gives the learning rate.

mod entropy_bonus;
mod grammars;
mod kl_subsample;
pub(crate) mod objective;
pub(crate) mod reference;
pub(crate) mod schedule;
mod self_imitation;
mod step;
pub(crate) mod teacher;
mod temperature;
