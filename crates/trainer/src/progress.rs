//! How far a gradient is, for another thread.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

/// Counts sequences while a gradient is computed, and can call it off. Clones are the same counter.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<State>);

#[derive(Debug, Default)]
struct State {
    done: AtomicU32,
    total: AtomicU32,
    cancelled: AtomicBool,
}

impl Progress {
    /// Sequences that are done, and of how many.
    pub fn done_of_total(&self) -> (u32, u32) {
        let State { done, total, .. } = &*self.0;
        (done.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    /// Ends the computation before its next pass, with [`TrainError::Cancelled`](crate::TrainError::Cancelled).
    pub fn cancel(&self) {
        self.0.cancelled.store(true, Ordering::Relaxed);
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.cancelled.load(Ordering::Relaxed)
    }

    /// Begins to count anew, up to `total` sequences.
    pub fn begin(&self, total: usize) {
        self.0.done.store(0, Ordering::Relaxed);
        self.0.total.store(total as u32, Ordering::Relaxed);
    }

    /// Counts this many more as done.
    pub fn add(&self, sequences: usize) {
        self.0.done.fetch_add(sequences as u32, Ordering::Relaxed);
    }

    /// For sequences that must be computed again, because their rank is lost.
    pub(crate) fn take_back(&self, sequences: usize) {
        self.0.done.fetch_sub(sequences as u32, Ordering::Relaxed);
    }
}
