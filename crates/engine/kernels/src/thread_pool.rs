//! A low-latency thread pool for parallel loops.
//!
//! A decoding step has a few hundred matmuls of tens of microseconds each, so dispatching a loop
//! must cost far less than that. Workers therefore spin on one atomic word and claim tasks from a
//! counter. A call waits only for the workers that have joined it, so a sleeping or descheduled
//! worker causes no delay. A thread that has spun for long goes to sleep, to free its core.
//!
//! The pool runs one parallel loop (a "call") at a time. If another thread or a task starts a
//! second loop meanwhile, that loop runs sequentially on the thread that started it.
//!
//! `pool` runs the loops, `sleep` decides which workers are awake, and `count` how many threads a
//! process has.

mod count;
mod pool;
mod sleep;
#[cfg(test)]
mod tests;

use std::{
    cell::Cell,
    marker::PhantomData,
    panic::Location,
    sync::{OnceLock, atomic::Ordering},
};

pub use self::count::{
    MalformedThreads, THREADS_VARIABLE, ThreadCount, ThreadSource, available_cpus,
    threads_in_environment,
};
use self::pool::ThreadPool;
use crate::loop_trace;

/// Calls `f(0)`, `f(1)`, ... `f(tasks - 1)` once each, on all threads including the caller's, and returns when all are
/// done. Any thread may run any task, at any time.
///
/// # Panics
/// When a task panics, with the same payload. Tasks that have begun end first, and others may not run.
#[track_caller]
pub fn for_each(tasks: usize, f: impl Fn(usize) + Sync) {
    run_loop(ThreadPool::run, tasks, &f);
}

/// Does the same as [`for_each`], but gives each thread a range of consecutive tasks. A task can
/// then prefetch the next one's data into the right core's cache. A thread that has finished its
/// range takes tasks from the others.
#[track_caller]
pub fn for_each_in_ranges(tasks: usize, f: impl Fn(usize) + Sync) {
    run_loop(ThreadPool::run_in_ranges, tasks, &f);
}

/// Returns `f(0)`, `f(1)`, ... `f(tasks - 1)`, computed like [`for_each`].
#[track_caller]
pub fn map<T: Send>(tasks: usize, f: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let mut results = Vec::new();
    results.resize_with(tasks, || None);
    for_each_chunk(&mut results, 1, |task, result| result[0] = Some(f(task)));
    results.into_iter().flatten().collect()
}

/// Calls `f(i, chunk i)` for the chunks of `size` elements of `values`, like [`for_each`]. The last
/// chunk may be shorter.
#[track_caller]
pub fn for_each_chunk<T: Send>(values: &mut [T], size: usize, f: impl Fn(usize, &mut [T]) + Sync) {
    let (size, len) = (size.max(1), values.len());
    let values = Shared::new(values);
    for_each(len.div_ceil(size), |i| {
        // SAFETY: chunks don't overlap, and each belongs to one task.
        let chunk = unsafe { values.part(i * size, size.min(len - i * size)) };
        f(i, chunk);
    });
}

type Task<'a> = dyn Fn(usize) + Sync + 'a;

/// Runs a loop on the pool, or on simulated cores if loops are traced.
#[track_caller]
fn run_loop(run: fn(&'static ThreadPool, usize, &Task<'_>), tasks: usize, f: &Task<'_>) {
    // The other threads are busy with the outer loop, and asking the pool would slow them down.
    if is_in_task() {
        return (0..tasks).for_each(f);
    }

    let site = Location::caller();
    let task = |index| {
        let _in_task = InTask::enter();
        f(index);
    };
    crate::operations::record_as_one(|| match loop_trace::active() {
        Some(trace) => trace.run(site, threads(), tasks, &task),
        // A single task leaves the other threads free for its own loops.
        None if tasks == 1 => f(0),
        None => run(thread_pool(), tasks, &task),
    });
}

thread_local! {
    static IS_IN_TASK: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn is_in_task() -> bool {
    IS_IN_TASK.get()
}

/// Marks this thread as running a task until it is dropped, which also happens after a panic.
struct InTask;

impl InTask {
    fn enter() -> Self {
        IS_IN_TASK.set(true);
        Self
    }
}

impl Drop for InTask {
    fn drop(&mut self) {
        IS_IN_TASK.set(false);
    }
}

/// The number of threads that a loop runs on, by which kernels split their work.
///
/// Another thread may change it at any time, so two calls can differ. Use [`max_threads`] to plan
/// memory.
pub fn threads() -> usize {
    thread_pool().threads()
}

/// The most threads that this process computes with. Until [`set_max_threads`] is called, that is
/// `RAYON_NUM_THREADS` if it is set, or else the number of available CPUs.
pub fn max_threads() -> usize {
    thread_pool().max_threads()
}

/// Sets [`max_threads`], and makes loops use all of them. Call this before a model is loaded.
pub fn set_max_threads(threads: usize) {
    thread_pool().set_max_threads(threads);
}

/// Makes later loops use this many of the [`max_threads`], which leaves cores to other processes.
pub fn set_threads(threads: usize) {
    thread_pool().set_threads(threads);
}

/// While this guard is held, workers spin longer before they sleep.
#[must_use]
#[derive(Debug)]
pub struct KeepAwakeGuard(());

/// Makes worker threads busy-wait longer between parallel loops, instead of sleeping, until the
/// guard is dropped.
pub fn keep_awake() -> KeepAwakeGuard {
    thread_pool().hot.fetch_add(1, Ordering::Relaxed);
    KeepAwakeGuard(())
}

impl Drop for KeepAwakeGuard {
    fn drop(&mut self) {
        thread_pool().hot.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A mutable slice that parallel tasks share. Each task must write a different range of it.
pub(crate) struct Shared<'a, T> {
    start: *mut T,
    len: usize,
    slice: PhantomData<&'a mut [T]>,
}

// SAFETY: the contract of `part` forbids overlapping slices, so each element is accessed by one
// thread at a time, and `T` is `Send`.
unsafe impl<T: Send> Sync for Shared<'_, T> {}

impl<'a, T> Shared<'a, T> {
    pub(crate) fn new(values: &'a mut [T]) -> Self {
        Self {
            start: values.as_mut_ptr(),
            len: values.len(),
            slice: PhantomData,
        }
    }

    /// The address of the first element, for prefetching.
    pub(crate) fn as_ptr(&self) -> *const T {
        self.start
    }

    /// Returns a mutable slice of `len` elements, starting at index `from`.
    ///
    /// # Safety
    /// No other live slice returned by this method may overlap this range.
    #[allow(
        clippy::mut_from_ref,
        reason = "the safety contract makes the slices disjoint"
    )]
    pub(crate) unsafe fn part(&self, from: usize, len: usize) -> &mut [T] {
        assert!(
            from <= self.len && len <= self.len - from,
            "the range is outside of the shared slice"
        );
        // SAFETY: the assertion keeps the range inside the slice, and the contract guarantees that
        // no other live slice overlaps it.
        unsafe { std::slice::from_raw_parts_mut(self.start.add(from), len) }
    }
}

fn thread_pool() -> &'static ThreadPool {
    static THREAD_POOL: OnceLock<&'static ThreadPool> = OnceLock::new();
    THREAD_POOL.get_or_init(|| ThreadPool::start(ThreadCount::new(None).threads))
}
