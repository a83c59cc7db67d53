//! Counts the operations that a computation has finished, so that another thread can tell a slow
//! forward or backward pass from a hung one.
//!
//! An operation is a parallel loop on a CPU, a kernel launch on a GPU, or a report from PyTorch.
//! Only a change of the count has a meaning. Operations are attributed by thread, because a worker
//! and a learner may share one process and one model, and one must not hide that the other hangs.

use std::{
    cell::RefCell,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

thread_local! {
    static CURRENT: RefCell<Option<OperationCounter>> = const { RefCell::new(None) };
}

/// Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct OperationCounter(Arc<AtomicU64>);

impl OperationCounter {
    pub fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Runs `compute`, and counts the operations that this thread finishes meanwhile.
    pub fn count<T>(&self, compute: impl FnOnce() -> T) -> T {
        let _outer = RestoreOnDrop(CURRENT.replace(Some(self.clone())));
        compute()
    }
}

/// Restores a thread's previous counter even after a panic, because threads are reused.
struct RestoreOnDrop(Option<OperationCounter>);

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Records a finished operation. It has no effect outside of [`OperationCounter::count`].
pub fn record() {
    CURRENT.with_borrow(|current| {
        if let Some(counter) = current {
            counter.0.fetch_add(1, Ordering::Relaxed);
        }
    });
}

/// Runs a parallel loop, and records it as one operation. The loops inside its tasks don't count,
/// because chance decides which of those run on this thread.
pub(crate) fn record_as_one(parallel_loop: impl FnOnce()) {
    let counter = RestoreOnDrop(CURRENT.take());
    parallel_loop();
    drop(counter);
    record();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::thread_pool::for_each;

    #[test]
    fn a_loop_with_nested_loops_is_one_operation() {
        for tasks in [1, 64] {
            let counter = OperationCounter::default();
            counter.count(|| for_each(tasks, |_| for_each(8, drop)));
            assert_eq!(counter.total(), 1);
        }
    }

    #[test]
    fn only_the_operations_of_the_counted_computation_count() {
        let counter = OperationCounter::default();
        counter.count(|| {
            for_each(8, drop);
            assert_eq!(counter.total(), 1);
            std::thread::spawn(|| for_each(8, drop)).join().unwrap();
        });
        for_each(8, drop);
        assert_eq!(counter.total(), 1);
    }
}
