//! Checks that a GPU computes what the CPU computes, before anything is sampled or trained on it.
//!
//! A wrong kernel would otherwise go unnoticed, because workers and the learner share their kernels
//! and so agree with each other even when both are wrong.
//!
//! - `miniature`: a small random model that needs the same kernels as the real one
//! - `checks`: the computations that are compared, and their tolerances
//! - `invariance`: decides whether sampling can use cuBLASLt
//! - `suspects`: narrows a failed check down to the kernels that can have caused it

mod checks;
mod invariance;
mod miniature;
mod suspects;

use std::{sync::Arc, time::Instant};

use tina_model_files::{Dtype, ModelConfig, ModelError, Result, weights::blocks::BlockFormat};
use tracing::{info, warn};

pub use self::checks::CheckResult;
use self::{
    checks::{Check, Reference},
    miniature::Miniature,
};
use crate::{
    Device, Gpu, LoadOptions,
    cuda::{CudaModel, GRAPH, GpuSwitches, driver::Target},
};

/// The outcome of a self-test that the GPU has passed, possibly after falling back.
#[derive(Clone, Debug)]
pub struct SelfTestReport {
    pub checks: Vec<CheckResult>,
    pub seconds: f64,
}

/// Whether the self-test includes the kernels that only `teacher.top_k` needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
/// After a mismatch, the GPU switches from Hopper's kernels to the portable ones, from precompiled
/// kernels to PTX, and then from CUDA graphs to plain launches. It stays that way, and [`Gpu::warnings`] says so.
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
    let is_bf16 = !matches!(options.dtype, Dtype::Blocks(_));
    if is_bf16
        && !gpu.uses_sliced_matmul()
        && !invariance::cublaslt_is_batch_invariant(gpu, config)?
    {
        info!("cuBLASLt isn't batch-invariant on this GPU, so sampling uses Tina's own matmul");
        gpu.use_sliced_matmul();
    }
    let checks = pass_checks(gpu, &suites(gpu, config, options, coverage)?, options)?;
    let seconds = started.elapsed().as_secs_f64();
    Ok(SelfTestReport { checks, seconds })
}

/// Checks that run on the same miniature model.
struct Suite {
    miniature: Miniature,
    checks: Vec<Check>,
}

fn suites(
    gpu: &Gpu,
    config: &ModelConfig,
    options: &LoadOptions,
    coverage: Coverage,
) -> Result<Vec<Suite>> {
    let miniature = if gpu.uses_sliced_matmul() {
        Miniature::with_slices(config)?
    } else {
        Miniature::like(config)?
    };
    let mut common = Suite {
        miniature,
        checks: checks::INFERENCE.to_vec(),
    };
    if options.train {
        common.checks.extend(checks::TRAINING);
    }
    let mut suites = vec![common];

    if options.train && coverage == Coverage::WithTopK {
        suites.push(Suite {
            miniature: Miniature::with_large_vocabulary(config)?,
            checks: checks::TOP_K.to_vec(),
        });
    }
    if matches!(options.dtype, Dtype::Blocks(_)) {
        // Tina quantizes an embedding to 8 bits, but uses a GGUF file's 4 bits as they are. That
        // needs another kernel, whose errors show in the first check.
        let mut miniature = Miniature::like(config)?;
        miniature.embedding_format = Some(BlockFormat::Q4_0);
        suites.push(Suite {
            miniature,
            checks: vec![checks::PREFILL],
        });
    }
    Ok(suites)
}

/// Runs all checks, and falls back until they pass. A fallback changes every kernel, so the checks then
/// start again.
fn pass_checks(
    gpu: &Arc<Gpu>,
    suites: &[Suite],
    options: &LoadOptions,
) -> Result<Vec<CheckResult>> {
    let mut results = Vec::new();
    let mut remaining = suites.iter();
    while let Some(suite) = remaining.next() {
        let run = |reference| checks::run(gpu, reference, &suite.miniature, options, &suite.checks);
        results.extend(run(Reference::Cpu)?);
        if gpu.target() == Target::Hopper && results.iter().all(CheckResult::has_passed) {
            let twins = run(Reference::PortableKernels)?;
            results.extend(twins.into_iter().filter(|check| !check.has_passed()));
        }
        let Some(failed) = results.last().filter(|check| !check.has_passed()) else {
            continue;
        };

        let Some(fallback) = fall_back(gpu, failed)? else {
            let suspects = suspects::describe(gpu, suite, options, &results)?;
            return Err(ModelError::WrongResults(format!(
                "cuda:{} fails its self-test: {failed}. {suspects}",
                gpu.ordinal()
            )));
        };
        let warning = format!("the GPU failed its self-test ({failed}), so it now uses {fallback}");
        warn!("{warning}");
        gpu.add_warning(warning);
        results.clear();
        remaining = suites.iter();
    }
    Ok(results)
}

/// Makes the GPU use the next more conservative way to run kernels, and describes that way. Returns
/// `None` if there is none left that could fix `failed`.
fn fall_back(gpu: &Arc<Gpu>, failed: &CheckResult) -> Result<Option<&'static str>> {
    if let Some(fallback) = gpu.fall_back_to_portable() {
        return Ok(Some(fallback));
    }
    if let Some(fallback) = gpu.fall_back_to_ptx()? {
        return Ok(Some(fallback));
    }
    if failed.launched.contains(GRAPH) {
        return Ok(gpu.fall_back_to_plain_launches());
    }
    Ok(None)
}
