//! Estimates what a run needs from its config and its model's architecture, without loading weights.
//! `tina check` and `tina eval --gpu` print these estimates.
//!
//! - [`GpuEstimate`] collects the answers for one kind of GPU.
//! - `fit` says whether a [`GpuRun`] fits in GPU memory, and `remedy` which settings would make it fit.
//! - `forecast` derives the time of a step from a GPU's speed, which [`GpuKind`] knows by name.
//!   `roofline` has the time of the kernels, and `host` that of the host.
//! - `bill` adds up the steps and the evaluations, and applies the limits of time and cost.
//! - `layouts` compares the ways to place the learner and the workers on several GPUs.
//! - `own_kernels` finds what would use PyTorch, for which there is no forecast.
//! - `disk` estimates the size of the run's folder.

mod bill;
mod disk;
mod estimate;
mod fit;
mod forecast;
mod host;
mod layouts;
mod own_kernels;
mod remedy;
mod roofline;

pub use tina_model::GpuKind;

pub use self::{
    bill::{
        Cost, EvaluationCost, LimitReached, evaluation_job, evaluation_length_warning, usd_per_hour,
    },
    disk::DiskUse,
    estimate::{GpuEstimate, RunTime},
    fit::{DeviceFit, GpuRun, gpus},
    forecast::{AssumedLengths, GpuForecast, PCIE_BANDWIDTH, SamplingJob, assumed_distribution},
    layouts::{LayoutComparison, LayoutRow, LayoutTime},
    own_kernels::{ONLY_OWN_KERNELS, UsesTorch, refuse_torch_devices, refuse_torch_models},
};
