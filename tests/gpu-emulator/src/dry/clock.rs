//! The host's time, as it would be with a driver that takes none.
//!
//! A thread falls behind the wall clock while it runs the emulator's code, and when it wakes up late.
//! Its launches are dated back by that lag, and it catches up by sleeping less at the next
//! synchronization.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The CPU time that this process has spent in the emulator, and that isn't in the trace yet.
static EMULATOR_NANOSECONDS: AtomicU64 = AtomicU64::new(0);

#[derive(Default)]
struct ThreadClock {
    /// The time at which the current driver call returns, without the lag.
    now: f64,
    lag: f64,
    /// The thread's CPU clock when it last left the driver.
    cpu_at_return: f64,
    /// The CPU time outside the driver since the last sampling pass. It is `None` if the thread has
    /// trained or loaded an adapter since then.
    sampling_cpu: Option<f64>,
}

thread_local! {
    static THREAD: RefCell<ThreadClock> = RefCell::default();
}

fn seconds(clock: libc::clockid_t) -> f64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` is a live `timespec`, which is all that the call writes.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Reads the clock of the trace. Unlike an `Instant`, it can be compared between processes.
pub fn monotonic_seconds() -> f64 {
    seconds(libc::CLOCK_MONOTONIC)
}

/// A call of the driver. Dropping it may sleep, so the driver's lock must be released first.
pub(crate) struct DriverCall {
    cpu_at_entry: f64,
}

impl DriverCall {
    pub(crate) fn enter() -> Self {
        let wall = monotonic_seconds();
        let cpu_at_entry = seconds(libc::CLOCK_THREAD_CPUTIME_ID);
        THREAD.with_borrow_mut(|thread| {
            thread.now = wall - thread.lag;
            if let Some(sampling_cpu) = &mut thread.sampling_cpu {
                *sampling_cpu += cpu_at_entry - thread.cpu_at_return;
            }
        });
        Self { cpu_at_entry }
    }
}

impl Drop for DriverCall {
    fn drop(&mut self) {
        THREAD.with_borrow_mut(|thread| {
            let ahead = thread.now - monotonic_seconds();
            if ahead > 0.0 {
                std::thread::sleep(Duration::from_secs_f64(ahead));
            }

            thread.cpu_at_return = seconds(libc::CLOCK_THREAD_CPUTIME_ID);
            thread.lag = monotonic_seconds() - thread.now;
            let spent = thread.cpu_at_return - self.cpu_at_entry;
            EMULATOR_NANOSECONDS.fetch_add((spent * 1e9) as u64, Ordering::Relaxed);
        });
    }
}

/// Returns the time of the current driver call.
pub(super) fn host_time() -> f64 {
    THREAD.with_borrow(|thread| thread.now)
}

/// Makes the current driver call return no earlier than `time`.
pub(super) fn wait_until(time: f64) {
    THREAD.with_borrow_mut(|thread| thread.now = thread.now.max(time));
}

/// Returns the CPU time that this thread has taken from one sampling pass to this one.
pub(super) fn take_sampling_cpu() -> f64 {
    THREAD.with_borrow_mut(|thread| thread.sampling_cpu.replace(0.0).unwrap_or(0.0))
}

/// Keeps this thread's CPU time until its next sampling pass from being counted as sampling.
pub(super) fn interrupt_sampling() {
    THREAD.with_borrow_mut(|thread| thread.sampling_cpu = None);
}

pub(super) fn take_emulator_cpu() -> f64 {
    EMULATOR_NANOSECONDS.swap(0, Ordering::Relaxed) as f64 / 1e9
}
