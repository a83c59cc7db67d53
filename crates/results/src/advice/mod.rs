//! Tells the user what a run's figures mean, and what to change.
//!
//! - [`notes`] diagnoses training problems. `regression` notices worse held-out results, and `rescue`
//!   suggests a fork after a collapse.
//! - [`bottleneck`] names the phase that limits the run's speed.
//! - [`caveats`] states what undermines an evaluation.

pub mod bottleneck;
pub mod caveats;
pub mod notes;
mod regression;
mod rescue;
