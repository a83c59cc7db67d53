//! Fine-tunes a run's best adapter on the user corrections in the run's folder. This is `tina improve`.
//!
//! - [`Improvement`] reads the run, and stores the new adapter.
//! - `rounds` decides how long to train and which adapter to keep.
//! - `improver` trains and evaluates, `held_out` compares, and `report` has the results.
//!
//! The run's adapters change only after an evaluation shows that the held-out result hasn't dropped
//! by more than [`ImproveOptions::tolerance`] allows.

mod error;
mod held_out;
mod improvement;
mod improver;
mod report;
mod rounds;

pub use self::{
    error::ImproveError,
    improvement::{Improvement, TrainablePolicy},
    improver::CheckedResponse,
    report::{CorrectionResult, ImprovementReport},
    rounds::ImproveOptions,
};
