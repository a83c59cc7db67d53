//! Samples the policy that a run starts from on its training examples, with the run's workers.
//! [`tina_prepare::initial_policy`] finds that policy and its stored results.
//!
//! `pass_rates` measures all examples for `data.pass_rate`, and `trial` a few for `tina try`.

pub(crate) mod pass_rates;
mod sampling;
pub(crate) mod trial;
