//! A metric is declared once, in `declarations`, and set where it is measured. One that wasn't
//! measured is absent. Validation, trackers, Prometheus, the dashboard and `docs/metrics.md` all
//! iterate over [`Metric::ALL`].
//!
//! - `declaration` has what a [`Declaration`] consists of.
//! - [`Metrics`] holds measured values, and [`Reductions`] computes them over tokens and ranks.
//! - [`StepRecord`] is all that is recorded of a training step.
//! - [`wire`] converts to the messages of `tina.v1`, which gRPC and the journal use, and [`json`] to JSON.
//! - `reference` writes `docs/metrics.md`.

mod declaration;
mod declarations;
pub mod json;
mod reductions;
#[cfg(test)]
mod reference;
mod step;
mod values;
pub mod wire;

pub use declaration::{Chart, Declaration, Range, Section, Source, Unit};
pub use declarations::Metric;
pub use reductions::Reductions;
pub use step::StepRecord;
pub use values::{InvalidMetric, Metrics};
