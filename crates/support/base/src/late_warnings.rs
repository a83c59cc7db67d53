//! Warnings that arise long after a process has reported that it is ready, such as a fallback from
//! fp16 to f32. Users don't watch the logs of workers, so the next heartbeat takes them to the
//! coordinator.
//!
//! They belong to the process, because a learner and a worker may share the model that they are about.

use std::sync::{Mutex, PoisonError};

/// At most this many warnings wait, because some processes have no coordinator to tell.
pub const MAX_WAITING: usize = 16;

static WAITING: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The caller also logs the warning.
pub fn add(warning: String) {
    let mut waiting = WAITING.lock().unwrap_or_else(PoisonError::into_inner);
    if waiting.len() < MAX_WAITING {
        waiting.push(warning);
    }
}

/// Returns the warnings that were added since the last call.
pub fn take() -> Vec<String> {
    std::mem::take(&mut WAITING.lock().unwrap_or_else(PoisonError::into_inner))
}
