//! Samples the policy that a run starts from on its training examples.
//!
//! - [`initial_adapter`] finds that policy, and [`measurement`] samples it with the run's workers.
//! - `pass_rates` filters the examples by difficulty (`data.pass_rate`), and [`trial`] selects a few for `tina try`.

pub(crate) mod initial_adapter;
pub(crate) mod measurement;
pub(crate) mod pass_rates;
pub(crate) mod trial;
