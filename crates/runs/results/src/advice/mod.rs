//! Tells the user what a run's figures mean, and what to change.
//!
//! - [`notes`] diagnoses training problems from a run's `history`. The rules are in `signal` (groups with
//!   zero advantage), `rewards` (a reward that fell, never paid or failed), `flat_accuracy`, `mode_collapse`, `entropy_collapse`, `updates`,
//!   `teacher` and `regression` (worse held-out results). `trend` tells a change from noise, `decline` looks for
//!   its cause, and `rescue` suggests forks.
//! - [`bottleneck`] names the phase that limits the run's speed.
//! - [`caveats`] states what undermines an evaluation.

pub mod bottleneck;
pub mod caveats;
mod decline;
mod entropy_collapse;
mod flat_accuracy;
mod history;
mod mode_collapse;
pub mod notes;
mod regression;
mod rescue;
mod rewards;
mod signal;
mod teacher;
#[cfg(test)]
mod tests;
mod trend;
mod updates;
