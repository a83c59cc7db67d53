//! Keeps count of the pool's workers, lets them sleep, and wakes as many as a loop needs.

use std::{
    ops::Range,
    sync::{
        Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Waking a thread takes microseconds. The caller of a loop therefore wakes only this many, and so
/// does each thread that wakes up.
const WAKE_UPS_PER_THREAD: usize = 2;

#[derive(Default)]
pub(super) struct Sleepers {
    /// The number of workers that are awake or have been told to wake up. It changes only while
    /// `counts` is locked.
    awake: AtomicUsize,
    counts: Mutex<Counts>,
    wanted: Condvar,
}

#[derive(Default)]
struct Counts {
    workers: usize,
    /// The number of sleepers that count as awake, and have yet to notice.
    wake_ups: usize,
}

impl Sleepers {
    pub(super) fn awake(&self) -> usize {
        self.awake.load(Ordering::SeqCst)
    }

    /// Wakes sleepers until `wanted` workers are awake. If there are too few, returns the indices of
    /// the workers that the caller has to start.
    pub(super) fn wake(&self, wanted: usize) -> Range<usize> {
        if self.awake() >= wanted {
            return 0..0;
        }

        let mut counts = lock(&self.counts);
        let awake = self.awake.fetch_max(wanted, Ordering::SeqCst);
        let wake_ups = wanted.min(counts.workers).saturating_sub(awake);
        counts.wake_ups += wake_ups;
        let new_workers = counts.workers..counts.workers.max(wanted);
        counts.workers = new_workers.end;
        drop(counts);

        self.notify(wake_ups);
        new_workers
    }

    /// Stops counting workers that [`Self::wake`] has asked for, but that couldn't be started.
    pub(super) fn forget(&self, workers: usize) {
        let mut counts = lock(&self.counts);
        counts.workers -= workers;
        self.awake.fetch_sub(workers, Ordering::SeqCst);
    }

    /// Puts this worker to sleep until a loop wants it. `is_needed` gets the number of other workers
    /// that are awake, and can prevent that.
    pub(super) fn sleep_unless(&self, is_needed: impl FnOnce(usize) -> bool) {
        let mut counts = lock(&self.counts);
        let others = self.awake.fetch_sub(1, Ordering::SeqCst) - 1;
        if is_needed(others) {
            self.awake.fetch_add(1, Ordering::SeqCst);
            return;
        }

        while counts.wake_ups == 0 {
            counts = (self.wanted.wait(counts)).unwrap_or_else(PoisonError::into_inner);
        }
        counts.wake_ups -= 1;
        let remaining = counts.wake_ups;
        drop(counts);
        self.notify(remaining);
    }

    fn notify(&self, wake_ups: usize) {
        for _ in 0..wake_ups.min(WAKE_UPS_PER_THREAD) {
            self.wanted.notify_one();
        }
    }
}

/// No code that runs under the pool's locks can leave their data half changed.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
