//! Creates CUDA contexts. In exclusive-process mode only one process can have a context on a GPU, and
//! the driver needs a moment to remove that of a process that has ended.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use cudarc::driver::{
    CudaContext, DriverError, result,
    sys::{CUcomputemode, CUdevice_attribute, CUresult},
};
use tina_model_files::{ModelError, Result};
use tracing::warn;

use super::Gpu;

/// This is below the 10 s within which the coordinator counts a crash as an early one, so a run whose
/// GPU stays taken ends after three attempts.
const MAX_WAIT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Creates or retains the GPU's primary context, and waits for a GPU that is busy.
pub(crate) fn create(ordinal: usize) -> Result<Arc<CudaContext>> {
    let started = Instant::now();
    let mut has_warned = false;
    loop {
        let error = match CudaContext::new(ordinal) {
            Ok(context) => return Ok(context),
            Err(error) => error,
        };
        if has_mode(ordinal, CUcomputemode::CU_COMPUTEMODE_PROHIBITED) {
            return Err(ModelError::Other(format!(
                "cuda:{ordinal} is in the compute mode PROHIBITED, so no program can use it. Choose \
                 another GPU, or run `sudo nvidia-smi -c DEFAULT`"
            )));
        }
        if !may_be_busy(ordinal, error) {
            return Err(error.into());
        }
        if started.elapsed() >= MAX_WAIT {
            return Err(busy_error(ordinal, error));
        }

        if !has_warned {
            warn!(
                "cuda:{ordinal} is busy; waiting up to {} s for it",
                MAX_WAIT.as_secs()
            );
            has_warned = true;
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

fn may_be_busy(ordinal: usize, error: DriverError) -> bool {
    match error.0 {
        // The memory of a killed process also comes back late.
        CUresult::CUDA_ERROR_DEVICE_UNAVAILABLE | CUresult::CUDA_ERROR_OUT_OF_MEMORY => true,
        // Some drivers report a taken GPU like one that doesn't exist.
        CUresult::CUDA_ERROR_INVALID_DEVICE => is_exclusive(ordinal),
        _ => false,
    }
}

fn busy_error(ordinal: usize, error: DriverError) -> ModelError {
    if is_exclusive(ordinal) {
        return ModelError::Other(format!(
            "cuda:{ordinal} is in exclusive-process mode, and another process uses it. Stop that process \
             (`nvidia-smi` lists it), choose another GPU, or allow several with `sudo nvidia-smi -c DEFAULT`"
        ));
    }
    ModelError::Other(format!(
        "cuda:{ordinal} is busy or has no free memory ({error}). Stop the programs that `nvidia-smi` \
         lists on it, or choose another GPU"
    ))
}

/// Queries a GPU without creating a context. Returns `None` if the driver doesn't know the attribute.
fn attribute(ordinal: usize, name: CUdevice_attribute) -> Option<i32> {
    let device = result::device::get(ordinal as i32).ok()?;
    // SAFETY: `device` is a valid handle, which the driver has just returned.
    unsafe { result::device::get_attribute(device, name) }.ok()
}

fn has_mode(ordinal: usize, mode: CUcomputemode) -> bool {
    let name = CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_MODE;
    attribute(ordinal, name) == Some(mode as i32)
}

fn is_exclusive(ordinal: usize) -> bool {
    has_mode(ordinal, CUcomputemode::CU_COMPUTEMODE_EXCLUSIVE_PROCESS)
}

impl Gpu {
    /// Whether a second process is certain to be refused. The Multi-Process Service lets processes
    /// share an exclusive GPU, and a driver before CUDA 12.3 doesn't say whether it runs.
    pub fn allows_only_one_process(ordinal: usize) -> bool {
        let exists = Self::count().is_ok_and(|count| ordinal < count);
        let mps = CUdevice_attribute::CU_DEVICE_ATTRIBUTE_MPS_ENABLED;
        exists && is_exclusive(ordinal) && attribute(ordinal, mps) == Some(0)
    }
}
