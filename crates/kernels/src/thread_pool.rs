//! A low-latency thread pool for parallel loops.
//!
//! A decoding step has a few hundred matmuls of tens of microseconds each, so dispatching a loop
//! must cost far less than that. Workers therefore spin on one atomic word and claim tasks from a
//! counter. A call waits only for the workers that have joined it, so a sleeping or descheduled
//! worker causes no delay. A thread that has spun for long goes to sleep, to free its core.
//!
//! The pool runs one parallel loop (a "call") at a time. If another thread or a task starts a
//! second loop meanwhile, that loop runs sequentially on the thread that started it.

use std::{
    any::Any,
    cell::UnsafeCell,
    hint::spin_loop,
    marker::PhantomData,
    num::NonZeroUsize,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Condvar, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// How long a worker thread busy-waits for the next parallel loop before it sleeps.
const SPIN_TIME: Duration = Duration::from_micros(30);
/// How long a worker thread busy-waits while a [`KeepAwakeGuard`] is held. The thread that started
/// a parallel loop busy-waits equally long for the last tasks to finish.
const LONG_SPIN_TIME: Duration = Duration::from_micros(200);
/// While busy-waiting, a thread reads the clock once per `POLLS_PER_CLOCK_READ` polls, which is
/// about once per microsecond.
const POLLS_PER_CLOCK_READ: u32 = 64;
/// The number of other ranges from which a thread takes tasks. If all of many threads looked at
/// every range, that would cost more than a small matmul.
const HELPED_RANGES: usize = 7;

/// Calls `f(0)`, `f(1)`, ... `f(tasks - 1)` once each, on all threads including the caller's, and returns when all are
/// done. Any thread may run any task, at any time.
///
/// # Panics
/// When a task panics, with the same payload. Tasks that have begun end first, and others may not run.
pub fn for_each(tasks: usize, f: impl Fn(usize) + Sync) {
    crate::operations::record_as_one(|| thread_pool().run(tasks, &f));
}

/// Does the same as [`for_each`], but gives each thread a range of consecutive tasks. A task can
/// then prefetch the next one's data into the right core's cache. A thread that has finished its
/// range takes tasks from its neighbours.
pub fn for_each_in_ranges(tasks: usize, f: impl Fn(usize) + Sync) {
    crate::operations::record_as_one(|| thread_pool().run_in_ranges(tasks, &f));
}

/// Calls `f(i, chunk i)` for the chunks of `size` elements of `values`, like [`for_each`]. The last
/// chunk may be shorter.
pub fn for_each_chunk<T: Send>(values: &mut [T], size: usize, f: impl Fn(usize, &mut [T]) + Sync) {
    let (size, len) = (size.max(1), values.len());
    let values = Shared::new(values);
    for_each(len.div_ceil(size), |i| {
        // SAFETY: chunks don't overlap, and each belongs to one task.
        let chunk = unsafe { values.part(i * size, size.min(len - i * size)) };
        f(i, chunk);
    });
}

/// The number of compute threads: `RAYON_NUM_THREADS` if it is set, or else the number of available
/// CPUs.
pub fn threads() -> usize {
    thread_pool().workers + 1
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

/// A value on a cache line of its own.
#[repr(align(128))]
struct Line<T>(T);

// The bit fields of the atomic state word that worker threads poll: the number of workers in the
// current parallel loop, whether more may join, whether the calling thread is sleeping until they
// finish, and the loop's sequence number.
const OPEN: usize = 1 << 16;
const INSIDE: usize = OPEN - 1;
const AWAITED: usize = OPEN << 1;
const CALL: usize = OPEN << 2;

/// The work of one parallel loop. The closure lives on the calling thread's stack.
#[derive(Clone, Copy)]
struct Job {
    f: *const (dyn Fn(usize) + Sync),
    tasks: usize,
}

struct ThreadPool {
    workers: usize,
    /// Whether a parallel loop is running.
    busy: AtomicBool,
    /// The state word that workers poll, made of the bit fields [`INSIDE`], [`OPEN`], [`AWAITED`]
    /// and [`CALL`].
    state: Line<AtomicUsize>,
    /// The next task to claim.
    next: Line<AtomicUsize>,
    /// The current parallel loop's work. The calling thread writes this field only while no worker
    /// is taking part in a loop.
    job: UnsafeCell<Option<Job>>,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
    /// The number of [`KeepAwakeGuard`]s that are currently held.
    hot: AtomicUsize,
    sleeping: AtomicUsize,
    /// Threads hold this lock while they decide to sleep or wake others.
    sleep_lock: Mutex<()>,
    /// Wakes sleeping workers when a new parallel loop starts.
    call_opened: Condvar,
    /// Wakes the calling thread when the last worker has left its parallel loop. The caller sets
    /// [`AWAITED`] before it sleeps here.
    workers_left: Condvar,
}

// SAFETY: `job` is written only while no worker is inside (see `run`), and all other fields are synchronised.
unsafe impl Sync for ThreadPool {}
// SAFETY: the pointer in `job` refers to a `Sync` closure and is dereferenced only during its call.
// All other fields are `Send`.
unsafe impl Send for ThreadPool {}

fn thread_pool() -> &'static ThreadPool {
    static THREAD_POOL: OnceLock<&'static ThreadPool> = OnceLock::new();
    THREAD_POOL.get_or_init(|| ThreadPool::start(thread_count()))
}

fn thread_count() -> usize {
    std::env::var("RAYON_NUM_THREADS")
        .ok()
        .and_then(|n| n.parse().ok())
        .filter(|n| *n > 0)
        .unwrap_or_else(|| thread::available_parallelism().map_or(1, NonZeroUsize::get))
        .min(INSIDE)
}

impl ThreadPool {
    /// Starts a pool of `threads` threads, counting the caller. Its workers live as long as the
    /// process.
    fn start(threads: usize) -> &'static Self {
        let thread_pool: &'static Self = Box::leak(Box::new(Self {
            workers: threads - 1,
            busy: AtomicBool::new(false),
            state: Line(AtomicUsize::new(0)),
            next: Line(AtomicUsize::new(0)),
            job: UnsafeCell::new(None),
            panic: Mutex::new(None),
            hot: AtomicUsize::new(0),
            sleeping: AtomicUsize::new(0),
            sleep_lock: Mutex::new(()),
            call_opened: Condvar::new(),
            workers_left: Condvar::new(),
        }));
        for i in 0..thread_pool.workers {
            let name = format!("tina-pool-{}", i + 1);
            // If a thread can't be spawned, the other threads do its share of the work.
            if let Err(error) = thread::Builder::new()
                .name(name)
                .spawn(|| thread_pool.work())
            {
                tracing::warn!(%error, "could not start a compute thread; continuing with fewer threads");
            }
        }
        thread_pool
    }

    fn run(&self, tasks: usize, f: &(dyn Fn(usize) + Sync)) {
        if tasks <= 1 || self.workers == 0 || self.busy.swap(true, Ordering::Acquire) {
            return (0..tasks).for_each(f);
        }
        // SAFETY: the borrow outlives its use, because `run` returns or unwinds only when the call is closed and no
        // worker is inside.
        let f = unsafe {
            std::mem::transmute::<*const (dyn Fn(usize) + Sync), *const (dyn Fn(usize) + Sync)>(f)
        };
        let job = Job { f, tasks };
        // SAFETY: the last call is closed, all workers have left it, and this thread has set `busy`.
        unsafe { *self.job.get() = Some(job) };
        self.next.0.store(0, Ordering::Relaxed);
        let before = self.state.0.load(Ordering::Relaxed) & !(INSIDE | AWAITED);
        let call = before.wrapping_add(CALL) | OPEN;
        // Using `SeqCst` here and in `wait` prevents a lost wake-up: either a worker sees the new
        // loop before it sleeps, or this thread sees that the worker is asleep.
        self.state.0.store(call, Ordering::SeqCst);
        let sleeping = self.sleeping.load(Ordering::SeqCst);
        if sleeping > 0 {
            drop(self.lock_sleep());
            for _ in 0..sleeping.min(tasks - 1) {
                self.call_opened.notify_one();
            }
        }
        self.claim(job);
        self.state.0.fetch_and(!OPEN, Ordering::AcqRel);
        self.wait_for_workers();
        let panic = self
            .panic
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        self.busy.store(false, Ordering::Release);
        if let Some(payload) = panic {
            resume_unwind(payload);
        }
    }

    fn run_in_ranges(&self, tasks: usize, f: &(dyn Fn(usize) + Sync)) {
        let ranges = tasks.min(self.workers + 1);
        if ranges == tasks {
            return self.run(tasks, f);
        }

        let start = |range: usize| range * tasks / ranges;
        let next: Vec<_> = (0..ranges)
            .map(|range| Line(AtomicUsize::new(start(range))))
            .collect();
        self.run(ranges, &|own| {
            for range in (own..ranges).chain(0..own).take(1 + HELPED_RANGES) {
                // This writes nothing to a finished range's counter, which all threads then share.
                let end = start(range + 1);
                let claim = |task| (task < end).then_some(task + 1);
                let counter = &next[range].0;
                while let Ok(task) =
                    counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim)
                {
                    f(task);
                }
            }
        });
    }

    /// Blocks until every worker has left the current parallel loop. The loop must already be
    /// closed to new workers.
    fn wait_for_workers(&self) {
        let empty = || (self.state.0.load(Ordering::Acquire) & INSIDE == 0).then_some(());
        if empty()
            .or_else(|| spin_until(|| LONG_SPIN_TIME, empty))
            .is_some()
        {
            return;
        }
        let mut lock = self.lock_sleep();
        // Set the `AWAITED` flag. Either the last worker sees the flag and wakes this thread, or
        // that worker has already left.
        self.state.0.fetch_or(AWAITED, Ordering::AcqRel);
        while empty().is_none() {
            lock = (self.workers_left.wait(lock)).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn lock_sleep(&self) -> MutexGuard<'_, ()> {
        self.sleep_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs tasks until none is left.
    fn claim(&self, job: Job) {
        // SAFETY: the caller's closure lives until the call is closed and all workers have left it.
        let f = unsafe { &*job.f };
        let all = AssertUnwindSafe(|| {
            loop {
                let task = self.next.0.fetch_add(1, Ordering::Relaxed);
                if task >= job.tasks {
                    break;
                }
                f(task);
            }
        });
        if let Err(payload) = catch_unwind(all) {
            self.next.0.store(job.tasks, Ordering::Relaxed);
            let mut first = self.panic.lock().unwrap_or_else(PoisonError::into_inner);
            first.get_or_insert(payload);
        }
    }

    /// The loop that a worker runs.
    fn work(&self) {
        let mut last = 0;
        loop {
            let call = self.wait(last);
            last = call & !INSIDE;
            let mut now = call;
            // Join the parallel loop, unless it has been closed to new workers in the meantime.
            while now & !INSIDE == last {
                let joined = self.state.0.compare_exchange_weak(
                    now,
                    now + 1,
                    Ordering::Acquire,
                    Ordering::Relaxed,
                );
                match joined {
                    Ok(_) => {
                        // SAFETY: this worker is counted in `INSIDE`, and `job` is written only
                        // while that count is zero.
                        if let Some(job) = unsafe { *self.job.get() } {
                            self.claim(job);
                        }
                        let before = self.state.0.fetch_sub(1, Ordering::AcqRel);
                        if before & (AWAITED | INSIDE) == AWAITED + 1 {
                            drop(self.lock_sleep());
                            self.workers_left.notify_one();
                        }
                        break;
                    }
                    Err(other) => now = other,
                }
            }
        }
    }

    /// Waits for a new parallel loop that workers may join, and returns its state word. `last`
    /// identifies the previous loop, which is ignored.
    fn wait(&self, last: usize) -> usize {
        let fresh = |state: usize| state & OPEN > 0 && state & !INSIDE != last;
        let poll = || Some(self.state.0.load(Ordering::Acquire)).filter(|state| fresh(*state));
        let spin_time = || match self.hot.load(Ordering::Relaxed) {
            0 => SPIN_TIME,
            _ => LONG_SPIN_TIME,
        };
        if let Some(state) = spin_until(spin_time, poll) {
            return state;
        }
        let mut lock = self.lock_sleep();
        self.sleeping.fetch_add(1, Ordering::SeqCst);
        let state = loop {
            let state = self.state.0.load(Ordering::SeqCst);
            if fresh(state) {
                break state;
            }
            lock = (self.call_opened.wait(lock)).unwrap_or_else(PoisonError::into_inner);
        };
        self.sleeping.fetch_sub(1, Ordering::SeqCst);
        state
    }
}

/// Spins on `poll` until it returns a value or `spin_time` has passed.
fn spin_until<T>(spin_time: impl Fn() -> Duration, poll: impl Fn() -> Option<T>) -> Option<T> {
    let since = Instant::now();
    loop {
        for _ in 0..POLLS_PER_CLOCK_READ {
            if let Some(found) = poll() {
                return Some(found);
            }
            spin_loop();
        }
        let waited = since.elapsed();
        if waited > spin_time() {
            return None;
        }
        if waited > SPIN_TIME {
            // Yield, because another thread may need this core. Yielding is cheap if no thread is
            // waiting.
            thread::yield_now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_task_runs_once() {
        for tasks in [0, 1, 2, 3, 17, 1000] {
            let counts: Vec<AtomicUsize> = (0..tasks).map(|_| AtomicUsize::new(0)).collect();
            for_each(tasks, |i| {
                counts[i].fetch_add(1, Ordering::Relaxed);
            });
            assert!(counts.iter().all(|c| c.load(Ordering::Relaxed) == 1));
        }
    }

    #[test]
    fn every_task_of_every_range_runs_once() {
        let thread_pool = ThreadPool::start(HELPED_RANGES + 3);
        for tasks in [0, 1, 10, 11, 17, 1000] {
            let counts: Vec<AtomicUsize> = (0..tasks).map(|_| AtomicUsize::new(0)).collect();
            thread_pool.run_in_ranges(tasks, &|i| {
                counts[i].fetch_add(1, Ordering::Relaxed);
            });
            assert!(counts.iter().all(|c| c.load(Ordering::Relaxed) == 1));
        }
    }

    #[test]
    fn chunks_cover_the_slice() {
        let mut values = vec![0; 103];
        for_each_chunk(&mut values, 10, |i, chunk| chunk.fill(i + 1));
        assert!(values.iter().enumerate().all(|(at, v)| *v == at / 10 + 1));
    }

    #[test]
    fn many_calls_from_many_threads_lose_nothing() {
        let thread_pool = ThreadPool::start(4);
        thread::scope(|scope| {
            for caller in 0..3 {
                scope.spawn(move || {
                    for call in 0..3_000usize {
                        let tasks = (call * 7 + caller) % 23;
                        let sum = AtomicUsize::new(0);
                        thread_pool.run(tasks, &|i| {
                            sum.fetch_add(i + 1, Ordering::Relaxed);
                        });
                        assert_eq!(sum.into_inner(), tasks * (tasks + 1) / 2);
                        if call % 500 == 0 {
                            // Sleep long enough for the workers to fall asleep.
                            thread::sleep(Duration::from_millis(2));
                        }
                    }
                });
            }
        });
    }

    #[test]
    fn a_caller_that_sleeps_is_woken_by_the_last_worker() {
        let thread_pool = ThreadPool::start(4);
        for call in 0..100 {
            let done = AtomicUsize::new(0);
            thread_pool.run(7, &|i| {
                // Vary the task duration from zero to several times the busy-wait limit, so that
                // the calling thread sometimes spins and sometimes sleeps.
                thread::sleep(LONG_SPIN_TIME * (i as u32 * call % 5));
                done.fetch_add(1, Ordering::Relaxed);
            });
            assert_eq!(done.into_inner(), 7);
        }
    }

    #[test]
    fn a_call_within_a_task_runs_there() {
        let thread_pool = ThreadPool::start(3);
        let sum = AtomicUsize::new(0);
        thread_pool.run(20, &|_| {
            thread_pool.run(10, &|i| {
                sum.fetch_add(i, Ordering::Relaxed);
            });
        });
        assert_eq!(sum.into_inner(), 20 * 45);
    }

    #[test]
    fn a_panic_reaches_the_caller_and_the_pool_keeps_working() {
        let thread_pool = ThreadPool::start(3);
        for _ in 0..20 {
            let payload = catch_unwind(AssertUnwindSafe(|| {
                thread_pool.run(50, &|i| assert!(i != 31, "task thirty-one"));
            }))
            .unwrap_err();
            assert!(
                payload
                    .downcast_ref::<&str>()
                    .is_some_and(|s| s.contains("thirty-one"))
            );
            let sum = AtomicUsize::new(0);
            thread_pool.run(50, &|i| {
                sum.fetch_add(i, Ordering::Relaxed);
            });
            assert_eq!(sum.into_inner(), 49 * 50 / 2);
        }
    }

    #[test]
    fn guards_are_counted() {
        let before = thread_pool().hot.load(Ordering::Relaxed);
        let (a, b) = (keep_awake(), keep_awake());
        drop(a);
        for_each(100, |_| {});
        drop(b);
        assert_eq!(thread_pool().hot.load(Ordering::Relaxed), before);
    }
}
