//! A run's results as plain values, and what can be computed from them. Nothing here touches the
//! network or the journal, so the scheduler can depend on it.
//!
//! - [`Completion`] is a scored rollout. [`Comparison`] aggregates rewards for comparison within a
//!   group. [`RoundProgress`] counts those of a step, and [`RestoredState`] holds those of a resumed run.
//! - [`measure`] is the figure by which a run's evaluations are compared, made from each completion's
//!   [`outcome`]. [`unscored`] describes the completions that have no reward, and [`flips`] finds the
//!   examples whose result has changed.
//! - [`statistics`] computes pass@1, pass@k and intervals. [`answers`] aggregates answers across
//!   examples, and [`repeats`] merges the rows that repeat a question.
//! - [`summary`] finds the best step and decides on early stopping. [`task_metrics`] formats the
//!   metrics of the run's task, and [`suites`] the results of `eval.suites`.
//! - [`curve`] condenses a run's steps for the live view.
//! - [`end`] has the reason why a run ended.
//! - [`words`] formats durations, counts, prices and intervals.
//! - [`advice`] diagnoses problems, and [`forecast`] compares layouts of devices.

pub mod advice;
pub mod answers;
mod comparison;
mod completion;
pub mod curve;
pub mod end;
pub mod flips;
pub mod forecast;
pub mod measure;
pub mod outcome;
mod progress;
mod questions;
pub mod repeats;
mod restored;
pub mod statistics;
pub mod suites;
pub mod summary;
pub mod task_metrics;
pub mod unscored;
pub mod words;

pub use comparison::{Comparison, NormalizedReward};
pub use completion::{Completion, Group, InvalidCompletion, LOGPROB_SLACK, RewardValue};
pub use progress::RoundProgress;
pub use questions::questions;
pub use restored::RestoredState;
