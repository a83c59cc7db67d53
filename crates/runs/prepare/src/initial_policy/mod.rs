//! The policy that a run starts from, and what is stored about its results on the training examples.
//! They filter the examples by difficulty (`data.pass_rate`), and `tina try` shows a few of them. The
//! coordinator samples what is missing. `teacher` lets `tina try` measure the teacher in the same way.

mod initial_adapter;
mod measurement;
mod pass_rates;
mod teacher;

pub(crate) use self::pass_rates::stored_rates;
pub use self::{
    initial_adapter::{InitialAdapter, base_adapter},
    measurement::{InitialPolicy, Measurement, ROUND, ResultsCopy},
    pass_rates::{
        PASS_RATE_SAMPLES, PassRates, TRIAL_EXAMPLES, TRIAL_SAMPLES, add_results, are_inherited,
        are_outdated, best_completions, parts, trial_measurement,
    },
    teacher::TeacherPolicy,
};
