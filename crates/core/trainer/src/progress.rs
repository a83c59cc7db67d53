//! Lets another thread observe or cancel a gradient computation.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

/// Counts the finished sequences of a gradient computation, and can cancel it. Clones share the
/// state.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<ProgressState>);

#[derive(Debug, Default)]
struct ProgressState {
    done: AtomicU32,
    total: AtomicU32,
    cancelled: AtomicBool,
}

impl Progress {
    /// Returns the number of finished sequences and the total.
    pub fn done_of_total(&self) -> (u32, u32) {
        let ProgressState { done, total, .. } = &*self.0;
        (done.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    /// Stops the computation before its next micro-batch, with
    /// [`TrainError::Cancelled`](crate::TrainError::Cancelled).
    pub fn cancel(&self) {
        self.0.cancelled.store(true, Ordering::Relaxed);
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.cancelled.load(Ordering::Relaxed)
    }

    /// Resets the counter for a computation over `total` sequences.
    pub fn begin(&self, total: usize) {
        self.0.done.store(0, Ordering::Relaxed);
        self.0.total.store(total as u32, Ordering::Relaxed);
    }

    /// Counts `sequences` more sequences as finished.
    pub fn add(&self, sequences: usize) {
        self.0.done.fetch_add(sequences as u32, Ordering::Relaxed);
    }

    /// Subtracts sequences that must be recomputed because their rank was lost.
    pub(crate) fn take_back(&self, sequences: usize) {
        self.0.done.fetch_sub(sequences as u32, Ordering::Relaxed);
    }
}
