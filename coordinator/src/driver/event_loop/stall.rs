//! Notices when the coordinator itself hasn't run, as after Ctrl-Z or on a machine that swaps. The
//! timeouts that expire meanwhile say nothing about workers or rewards.

use std::time::Duration;

use super::EventLoop;

/// The event loop has several ticks a second, so a gap of this length is no ordinary load.
const MIN_STALL: Duration = Duration::from_secs(10);
/// The timeouts that a stall has caused are reported within this time after it.
const AFTERMATH: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct StallWatch {
    last_event: Option<Duration>,
    last_stall_end: Option<Duration>,
    /// The rewards whose first error came right after a stall.
    pub(super) failed_rewards: Vec<usize>,
}

impl EventLoop {
    /// This must precede each event, so that the scheduler doesn't count the gap.
    pub(super) fn notice_stall(&mut self, now: Duration) {
        let previous = self.stalls.last_event.replace(now);
        let gap = now.saturating_sub(previous.unwrap_or(now));
        if gap < MIN_STALL || self.scheduler.end_reason().is_some() {
            return;
        }

        self.stalls.last_stall_end = Some(now);
        self.scheduler.skip_stall(now);
        self.reporter.warn(format!(
            "the coordinator didn't run for {} s. It was suspended, or its machine is overloaded",
            gap.as_secs()
        ));
    }

    pub(super) fn has_just_stalled(&mut self) -> bool {
        let now = self.reporter.now();
        self.notice_stall(now);
        let end = self.stalls.last_stall_end;
        end.is_some_and(|end| now < end + AFTERMATH)
    }
}
