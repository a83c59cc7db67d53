//! Checks that a GPU computes what the CPU computes, before anything is sampled or trained on it.
//!
//! A wrong kernel would otherwise go unnoticed, because workers and the learner share their kernels
//! and so agree with each other even when both are wrong.
//!
//! - `miniature`: a small random model that needs the same kernels as the real one
//! - `checks`: the computations that are compared, and their tolerances
//! - `suspects`: narrows a failed check down to the kernels that can have caused it

mod checks;
mod miniature;
mod suspects;

use std::{sync::Arc, time::Instant};

use tina_model_files::{Dtype, ModelConfig, ModelError, Result, weights::blocks::BlockFormat};
use tracing::{info, warn};

pub use self::checks::CheckResult;
use self::miniature::Miniature;
use crate::{
    Device, Gpu, LoadOptions,
    cuda::{CudaModel, GRAPH, GpuSwitches},
};

/// The outcome of a self-test that the GPU has passed, possibly after falling back.
#[derive(Clone, Debug)]
pub struct SelfTestReport {
    pub checks: Vec<CheckResult>,
    pub seconds: f64,
}

/// Whether the self-test includes the kernels that only `teacher.top_k` needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Coverage {
    Common,
    WithTopK,
}

/// Runs the self-test before a model is loaded. Returns false if the user has turned it off.
pub(crate) fn pass_self_test(
    gpu: &Gpu,
    config: &ModelConfig,
    options: &LoadOptions,
    coverage: Coverage,
) -> Result<bool> {
    if !GpuSwitches::from_environment()?.self_test {
        gpu.add_warning(
            "TINA_GPU turns the self-test off, so wrong results would go unnoticed".into(),
        );
        return Ok(false);
    }
    let report = run_self_test(config, options, coverage)?;
    info!(seconds = report.seconds, "the GPU has passed its self-test");
    Ok(true)
}

/// Compares the GPU of `options` with the CPU, on a small random model that is built like `config`.
/// The backward pass is only tested if `options.train` is set.
///
/// After a mismatch, the GPU switches from precompiled kernels to PTX, and then from CUDA graphs to
/// plain launches. It stays that way, and [`Gpu::warnings`] says so.
///
/// # Errors
/// Fails if no fallback agrees with the CPU, or if a kernel faults. The error names the kernel.
pub fn self_test(config: &ModelConfig, options: &LoadOptions) -> Result<SelfTestReport> {
    run_self_test(config, options, Coverage::WithTopK)
}

fn run_self_test(
    config: &ModelConfig,
    options: &LoadOptions,
    coverage: Coverage,
) -> Result<SelfTestReport> {
    let Device::Cuda(gpu) = &options.device else {
        return Err(ModelError::Unsupported("a self-test of the CPU".into()));
    };
    CudaModel::check(config)?;
    let started = Instant::now();
    let mut miniature = Miniature::like(config)?;
    let count = match coverage {
        Coverage::Common => checks::COMMON_CHECKS,
        Coverage::WithTopK => usize::MAX,
    };
    let mut checks = pass_checks(gpu, &miniature, options, count)?;
    if matches!(options.dtype, Dtype::Blocks(_)) {
        // Tina quantizes an embedding to 8 bits, but uses a GGUF file's 4 bits as they are. That
        // needs another kernel, whose errors show in the first check.
        miniature.embedding_format = Some(BlockFormat::Q4_0);
        checks.extend(pass_checks(gpu, &miniature, options, 1)?);
    }
    let seconds = started.elapsed().as_secs_f64();
    Ok(SelfTestReport { checks, seconds })
}

/// Runs the first `count` checks, and falls back until they pass.
fn pass_checks(
    gpu: &Arc<Gpu>,
    miniature: &Miniature,
    options: &LoadOptions,
    count: usize,
) -> Result<Vec<CheckResult>> {
    loop {
        let checks = checks::run(gpu, miniature, options, count)?;
        let Some(failed) = checks.last().filter(|check| !check.has_passed()) else {
            return Ok(checks);
        };
        let Some(fallback) = fall_back(gpu, failed)? else {
            let suspects = suspects::describe(gpu, miniature, options, &checks)?;
            return Err(ModelError::WrongResults(format!(
                "cuda:{} fails its self-test: {failed}. {suspects}",
                gpu.ordinal()
            )));
        };
        let warning = format!("the GPU failed its self-test ({failed}), so it now uses {fallback}");
        warn!("{warning}");
        gpu.add_warning(warning);
    }
}

/// Makes the GPU use the next more conservative way to run kernels, and describes that way. Returns
/// `None` if there is none left that could fix `failed`.
fn fall_back(gpu: &Arc<Gpu>, failed: &CheckResult) -> Result<Option<&'static str>> {
    if let Some(fallback) = gpu.fall_back_to_ptx()? {
        return Ok(Some(fallback));
    }
    if failed.launched.contains(GRAPH) {
        return Ok(gpu.fall_back_to_plain_launches());
    }
    Ok(None)
}
