use std::{
    collections::HashSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Condvar, Mutex, atomic::AtomicUsize},
    thread,
    time::Duration,
};

use super::{
    pool::{FEW_RANGES, LONG_SPIN_TIME},
    *,
};

type Run = fn(&'static ThreadPool, usize, &(dyn Fn(usize) + Sync));
const LOOPS: [Run; 2] = [ThreadPool::run, ThreadPool::run_in_ranges];

/// A count of events that threads can wait for.
#[derive(Default)]
struct Events {
    count: Mutex<usize>,
    changed: Condvar,
}

impl Events {
    /// Records an event, and returns the number of earlier ones.
    fn add(&self) -> usize {
        let mut count = self.count.lock().unwrap();
        *count += 1;
        self.changed.notify_all();
        *count - 1
    }

    fn wait_for(&self, wanted: usize) {
        let count = self.count.lock().unwrap();
        let deadline = Duration::from_secs(60);
        let waited = self
            .changed
            .wait_timeout_while(count, deadline, |count| *count < wanted);
        let count = *waited.unwrap().0;
        assert!(count >= wanted, "only {count} of {wanted} events came");
    }
}

/// Blocks the threads that get the first tasks, until the others have finished all other tasks.
fn run_with_blocked_threads(thread_pool: &'static ThreadPool, run: Run, blocked: usize) {
    let tasks = 5 * thread_pool.threads() + 3;
    let (begun, finished) = (Events::default(), Events::default());
    run(thread_pool, tasks, &|_| {
        if begun.add() < blocked {
            finished.wait_for(tasks - blocked);
        }
        finished.add();
    });
    assert_eq!(finished.add(), tasks);
}

#[test]
fn other_threads_finish_the_tasks_of_blocked_ones() {
    for threads in [2, 3, FEW_RANGES + 4, 64] {
        let thread_pool = ThreadPool::start(threads);
        for run in LOOPS {
            run_with_blocked_threads(thread_pool, run, 1);
            run_with_blocked_threads(thread_pool, run, threads - 1);
        }
    }
}

#[test]
fn a_loop_runs_on_exactly_as_many_threads_as_were_set_before_it() {
    let thread_pool = ThreadPool::start(32);
    for threads in [2, 32, 3, 1, 17, 2, 32] {
        thread_pool.set_threads(threads);
        for run in LOOPS {
            let (seen, arrived) = (Mutex::new(HashSet::new()), Events::default());
            run(thread_pool, 100, &|_| {
                if seen.lock().unwrap().insert(thread::current().id()) {
                    arrived.add();
                }
                arrived.wait_for(threads);
                // A thread too many gets the chance to take a task.
                thread::yield_now();
            });
            assert_eq!(seen.into_inner().unwrap().len(), threads);
        }
    }

    thread_pool.set_threads(33);
    assert_eq!(thread_pool.threads(), 32);
}

#[test]
fn the_number_of_threads_may_change_during_a_loop() {
    let thread_pool = ThreadPool::start(12);
    for call in 0..300 {
        let sum = AtomicUsize::new(0);
        LOOPS[call % 2](thread_pool, 40, &|i| {
            thread_pool.set_threads((call + 5 * i) % 13);
            sum.fetch_add(i, Ordering::Relaxed);
        });
        assert_eq!(sum.into_inner(), 39 * 40 / 2);
    }

    thread_pool.set_threads(12);
    run_with_blocked_threads(thread_pool, ThreadPool::run, 11);
}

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
    let thread_pool = ThreadPool::start(FEW_RANGES + 2);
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
