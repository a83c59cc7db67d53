//! Fine-tunes a run's best adapter on the user corrections in the run's folder. This is `tina improve`.
//!
//! - [`Improvement`] reads the run, and stores the new adapter.
//! - `rounds` decides how long to train and which adapter to keep.
//! - `improver` trains and evaluates. `satisfaction` checks the responses to the corrections, `held_out`
//!   compares the other results, and `report` has both.
//!
//! The run's adapters change only after an evaluation shows that the held-out result hasn't dropped
//! by more than [`ImproveOptions::tolerance`] allows.

mod error;
mod held_out;
mod improvement;
mod improver;
mod report;
mod rounds;
mod satisfaction;

pub use self::{
    error::ImproveError,
    improvement::{Improvement, TrainablePolicy},
    report::{CorrectionResult, ImprovementReport},
    rounds::ImproveOptions,
    satisfaction::CheckedResponse,
};
