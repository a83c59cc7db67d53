//! Emulates the compute modes, which decide how many processes may have a context on a GPU.

use std::fs::{File, TryLockError};

use super::card::NOTES;
use super::context::setting;
use super::{Driver, Failure, Outcome, code};

/// The values of `CUcomputemode` other than the default.
const PROHIBITED: usize = 2;
const EXCLUSIVE_PROCESS: usize = 3;

pub(super) fn compute_mode() -> usize {
    setting("TINA_GPU_EMULATOR_COMPUTE_MODE").unwrap_or(0)
}

pub(super) fn has_mps() -> bool {
    setting("TINA_GPU_EMULATOR_MPS") == Some(1)
}

fn unavailable(reason: &str) -> Failure {
    Failure::new(code::DEVICE_UNAVAILABLE, reason)
}

impl Driver {
    /// Decides whether this process may create a context. On an exclusive GPU, the context holds a
    /// lock on a file, which the system releases even if the process is killed.
    pub(super) fn claim(&mut self, gpu: i32) -> Outcome {
        let context = self.context(gpu);
        if context.busy_refusals < setting("TINA_GPU_EMULATOR_BUSY").unwrap_or(0) {
            context.busy_refusals += 1;
            return Err(unavailable("an earlier process is still leaving the GPU"));
        }
        if compute_mode() == PROHIBITED {
            return Err(unavailable("the compute mode prohibits contexts"));
        }
        if compute_mode() != EXCLUSIVE_PROCESS || has_mps() {
            return Ok(());
        }
        let Some(notes) = &*NOTES else { return Ok(()) };

        let path = format!("{}.owner-{gpu}", notes.display());
        let failed = |error| Failure::new(code::NOT_FOUND, format!("can't lock {path}: {error}"));
        let file = File::create(&path).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => context.ownership = Some(file),
            Err(TryLockError::WouldBlock) => {
                return Err(unavailable("another process has the GPU"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        Ok(())
    }
}
