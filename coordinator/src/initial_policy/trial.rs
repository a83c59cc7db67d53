//! The few examples that `tina try` samples. A later measurement of all examples reuses their results.

use tina_data::Dataset;

use super::measurement::{InitialPolicy, Measurement};

/// The number of examples that `tina try` samples, each `COMPLETIONS` times. A sample of this size
/// is quick, and estimates fractions such as accuracy to within 15 percentage points.
pub const EXAMPLES: usize = 50;
pub const COMPLETIONS: u32 = 8;

/// Splits the training set for `tina try`. Returns an evaluation of the first few
/// examples, and a dataset of the remaining examples.
pub fn measurement(policy: InitialPolicy<'_>, data: &Dataset) -> (Measurement, Dataset) {
    let (first, others) = data.split_to_evaluate(EXAMPLES);
    let rewards = policy.run.reward.clone();
    (
        Measurement::new(policy, first, COMPLETIONS, rewards),
        others,
    )
}
