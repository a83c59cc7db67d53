//! Estimates what a run needs from its config and its model's architecture, without loading weights.
//! `tina check` prints these estimates.
//!
//! - [`GpuEstimate`] collects the answers for one kind of GPU.
//! - `fit` says whether a [`GpuRun`] fits in GPU memory, and `remedy` which settings would make it fit.
//! - `forecast` derives the time of a step from a GPU's speed, which [`GpuKind`] knows by name.
//!   `roofline` has the time of the kernels, and `host` that of the host.
//! - `bill` adds up the steps and the evaluations, and applies the limits of time and cost.
//! - `layouts` compares the ways to place the learner and the workers on several GPUs.
//! - `disk` estimates the size of the run's folder.

mod bill;
mod disk;
mod estimate;
mod fit;
mod forecast;
mod host;
mod layouts;
mod remedy;
mod roofline;

pub use tina_model::GpuKind;

pub(crate) use self::bill::{evaluation_job, evaluation_length_warning, usd_per_hour};
pub use self::{
    bill::{Cost, EvaluationCost, LimitReached},
    disk::DiskUse,
    estimate::{GpuEstimate, RunTime},
    fit::{DeviceFit, GpuRun, gpus},
    forecast::{AssumedLengths, GpuForecast, PCIE_BANDWIDTH, assumed_distribution},
    layouts::{LayoutComparison, LayoutRow, LayoutTime},
};
