//! Runs a parallel loop on the calling thread and on the workers that join it.

use std::{
    any::Any,
    cell::UnsafeCell,
    hint::spin_loop,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use super::{
    available_cpus,
    sleep::{Sleepers, lock},
};

/// How long a worker thread busy-waits for the next parallel loop before it sleeps.
const SPIN_TIME: Duration = Duration::from_micros(30);
/// How long a worker thread busy-waits while a `KeepAwakeGuard` is held. The thread that started
/// a parallel loop busy-waits equally long for the last tasks to finish.
pub(super) const LONG_SPIN_TIME: Duration = Duration::from_micros(200);
/// While busy-waiting, a thread reads the clock once per `POLLS_PER_CLOCK_READ` polls, which is
/// about once per microsecond.
const POLLS_PER_CLOCK_READ: u32 = 64;
/// With more ranges than this, threads count the unfinished ones. If each of many threads looked
/// through all ranges after they were finished, that would cost more than a small matmul.
pub(super) const FEW_RANGES: usize = 8;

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

pub(super) struct ThreadPool {
    /// The number of threads that a loop may use, counting the caller.
    threads: AtomicUsize,
    max_threads: AtomicUsize,
    cpus: usize,
    /// The number of `KeepAwakeGuard`s that are currently held.
    pub(super) hot: AtomicUsize,
    /// Whether a parallel loop is running.
    busy: Line<AtomicBool>,
    /// The state word that workers poll, made of the bit fields [`INSIDE`], [`OPEN`], [`AWAITED`]
    /// and [`CALL`].
    state: Line<AtomicUsize>,
    /// The next task to claim.
    next: Line<AtomicUsize>,
    /// The current parallel loop's work. The calling thread writes this field only while no worker
    /// is taking part in a loop.
    job: UnsafeCell<Option<Job>>,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
    sleepers: Line<Sleepers>,
    /// Wakes the calling thread when the last worker has left its parallel loop. The caller sets
    /// [`AWAITED`] before it sleeps here.
    workers_left: Condvar,
    /// The caller holds this lock while it decides to sleep.
    caller_lock: Mutex<()>,
}

// SAFETY: `job` is written only while no worker is inside (see `run`), and all other fields are synchronised.
unsafe impl Sync for ThreadPool {}
// SAFETY: the pointer in `job` refers to a `Sync` closure and is dereferenced only during its call.
// All other fields are `Send`.
unsafe impl Send for ThreadPool {}

impl ThreadPool {
    /// Makes a pool of `threads` threads, counting the caller. A worker starts when a loop first
    /// needs it, and lives as long as the process.
    pub(super) fn start(threads: usize) -> &'static Self {
        let thread_pool: &'static Self = Box::leak(Box::new(Self {
            threads: AtomicUsize::new(1),
            max_threads: AtomicUsize::new(1),
            cpus: available_cpus(),
            hot: AtomicUsize::new(0),
            busy: Line(AtomicBool::new(false)),
            state: Line(AtomicUsize::new(0)),
            next: Line(AtomicUsize::new(0)),
            job: UnsafeCell::new(None),
            panic: Mutex::new(None),
            sleepers: Line(Sleepers::default()),
            workers_left: Condvar::new(),
            caller_lock: Mutex::new(()),
        }));
        thread_pool.set_max_threads(threads);
        thread_pool
    }

    pub(super) fn threads(&self) -> usize {
        self.threads.load(Ordering::Relaxed)
    }

    pub(super) fn max_threads(&self) -> usize {
        self.max_threads.load(Ordering::Relaxed)
    }

    pub(super) fn set_threads(&self, threads: usize) {
        let threads = threads.clamp(1, self.max_threads());
        self.threads.store(threads, Ordering::Relaxed);
    }

    pub(super) fn set_max_threads(&self, threads: usize) {
        self.max_threads
            .store(threads.clamp(1, INSIDE), Ordering::Relaxed);
        self.set_threads(threads);
    }

    pub(super) fn run(&'static self, tasks: usize, f: &(dyn Fn(usize) + Sync)) {
        let threads = tasks.min(self.threads());
        if threads <= 1 || self.busy.0.swap(true, Ordering::Acquire) {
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

        // Using `SeqCst` here and in `Sleepers` prevents a lost wake-up: either a worker sees the
        // new loop before it sleeps, or this thread sees that the worker is asleep.
        self.state.0.fetch_add(CALL | OPEN, Ordering::SeqCst);
        self.spawn_workers(self.sleepers.0.wake(threads - 1));
        self.claim(job);
        self.state.0.fetch_and(!OPEN, Ordering::AcqRel);
        self.wait_for_workers();

        let panic = lock(&self.panic).take();
        self.busy.0.store(false, Ordering::Release);
        if let Some(payload) = panic {
            resume_unwind(payload);
        }
    }

    pub(super) fn run_in_ranges(&'static self, tasks: usize, f: &(dyn Fn(usize) + Sync)) {
        let ranges = tasks.min(self.threads());
        if ranges == tasks {
            return self.run(tasks, f);
        }

        let start = |range: usize| range * tasks / ranges;
        let next: Vec<_> = (0..ranges)
            .map(|range| Line(AtomicUsize::new(start(range))))
            .collect();
        let unfinished = Line(AtomicUsize::new(ranges));
        self.run(ranges, &|own| {
            for range in (own..ranges).chain(0..own) {
                if ranges > FEW_RANGES && unfinished.0.load(Ordering::Relaxed) == 0 {
                    return;
                }

                // This writes nothing to a finished range's counter, which all threads then share.
                let end = start(range + 1);
                let claim = |task| (task < end).then_some(task + 1);
                let counter = &next[range].0;
                while let Ok(task) = counter.try_update(Ordering::Relaxed, Ordering::Relaxed, claim)
                {
                    if ranges > FEW_RANGES && task + 1 == end {
                        unfinished.0.fetch_sub(1, Ordering::Relaxed);
                    }
                    f(task);
                }
            }
        });
    }

    /// Starts the workers with these indices. If the system refuses one, the pool stays smaller.
    fn spawn_workers(&'static self, indices: Range<usize>) {
        for index in indices.clone() {
            // The caller of a loop is a thread too.
            let running = index + 1;
            let thread = thread::Builder::new().name(format!("tina-pool-{running}"));
            if let Err(error) = thread.spawn(|| self.work()) {
                tracing::warn!(%error, threads = running, "could not start a compute thread; continuing with fewer threads");
                self.sleepers.0.forget(indices.end - index);
                self.set_max_threads(running);
                return;
            }
            tracing::debug!(threads = running + 1, "started a compute thread");
        }
    }

    /// Blocks until every worker has left the current parallel loop. The loop must already be
    /// closed to new workers.
    fn wait_for_workers(&self) {
        let is_empty = || self.state.0.load(Ordering::Acquire) & INSIDE == 0;
        if is_empty() || self.spin_until(|| LONG_SPIN_TIME, is_empty) {
            return;
        }

        let mut guard = lock(&self.caller_lock);
        // Set the `AWAITED` flag. Either the last worker sees the flag and wakes this thread, or
        // that worker has already left.
        self.state.0.fetch_or(AWAITED, Ordering::AcqRel);
        while !is_empty() {
            guard = (self.workers_left.wait(guard)).unwrap_or_else(PoisonError::into_inner);
        }
        self.state.0.fetch_and(!AWAITED, Ordering::AcqRel);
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
            lock(&self.panic).get_or_insert(payload);
        }
    }

    /// The loop that a worker runs.
    fn work(&self) {
        let sleepers = &self.sleepers.0;
        let spin_time = || match self.hot.load(Ordering::Relaxed) {
            0 => SPIN_TIME,
            _ => LONG_SPIN_TIME,
        };

        let mut last_call = 0;
        loop {
            let has_new_call = || {
                let state = self.state.0.load(Ordering::SeqCst);
                state & OPEN > 0 && state / CALL != last_call
            };
            let is_allowed = || sleepers.awake() < self.threads();
            if self.spin_until(spin_time, has_new_call) && is_allowed() {
                last_call = self.join();
            } else {
                sleepers.sleep_unless(|others| has_new_call() && others + 1 < self.threads());
            }
        }
    }

    /// Takes part in the current parallel loop if it is still open, and returns its sequence number.
    fn join(&self) -> usize {
        // An addition always succeeds, whereas many threads that compare and swap must all retry.
        let state = self.state.0.fetch_add(1, Ordering::Acquire);
        if state & OPEN > 0 {
            // SAFETY: this worker was counted in `INSIDE` while the loop was open, and `job` is
            // written only after the loop was closed and that count has reached zero.
            if let Some(job) = unsafe { *self.job.get() } {
                self.claim(job);
            }
        }

        let before = self.state.0.fetch_sub(1, Ordering::AcqRel);
        if before & (AWAITED | INSIDE) == AWAITED + 1 {
            drop(lock(&self.caller_lock));
            self.workers_left.notify_one();
        }
        state / CALL
    }

    /// Spins until `is_ready` holds or `spin_time` has passed, and returns whether it holds.
    fn spin_until(&self, spin_time: impl Fn() -> Duration, is_ready: impl Fn() -> bool) -> bool {
        let since = Instant::now();
        loop {
            for _ in 0..POLLS_PER_CLOCK_READ {
                if is_ready() {
                    return true;
                }
                spin_loop();
            }

            let waited = since.elapsed();
            if waited > spin_time() {
                return false;
            }
            // Another thread may need this core, and surely does if there are more threads than
            // CPUs. Yielding is cheap if no thread is waiting.
            if waited > SPIN_TIME || self.threads() > self.cpus {
                thread::yield_now();
            }
        }
    }
}
