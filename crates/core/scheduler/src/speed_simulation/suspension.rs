//! Models a process that runs only for a part of the time, because it is stopped by a signal or a
//! CPU quota, or shares its core with other processes.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(super) struct Suspension {
    /// Each period starts with the suspension.
    pub(super) period: Duration,
    /// The fraction of each period in which the process runs.
    pub(super) duty_cycle: f64,
    /// The process is suspended only in the steps from this one to `last_step`.
    pub(super) first_step: usize,
    pub(super) last_step: usize,
}

impl Suspension {
    pub(super) fn new(period_ms: u64, duty_cycle: f64) -> Self {
        Self {
            period: Duration::from_millis(period_ms),
            duty_cycle,
            first_step: 1,
            last_step: usize::MAX,
        }
    }

    /// Returns when the process finishes a computation that begins at `start`, and that would take
    /// `work` without suspensions.
    pub(super) fn finish(&self, start: Duration, work: Duration) -> Duration {
        let period = self.period.as_nanos() as u64;
        let running = self.period.mul_f64(self.duty_cycle).as_nanos() as u64;
        let suspended = period - running;

        let start = start.as_nanos() as u64;
        let done_before = start / period * running + (start % period).saturating_sub(suspended);
        let done = done_before + work.as_nanos() as u64;
        Duration::from_nanos(done / running * period + suspended + done % running)
    }
}

#[test]
fn work_advances_only_while_the_process_runs() {
    let suspension = Suspension::new(100, 0.1);
    let finish = |start, work| {
        let finish = suspension.finish(Duration::from_millis(start), Duration::from_millis(work));
        finish.as_millis()
    };
    assert_eq!(finish(30, 0), 90);
    assert_eq!(finish(92, 5), 97);
    assert_eq!(finish(92, 25), 297);
}
