//! Samples the policy that a run starts from on its training examples.
//!
//! - [`initial_adapter`] finds that policy, and [`measurement`] samples it with the run's workers.
//! - `pass_rates` filters the examples by difficulty (`data.pass_rate`), and [`trial`] selects a few for `tina try`.

pub mod initial_adapter;
pub mod measurement;
pub mod pass_rates;
pub mod trial;
