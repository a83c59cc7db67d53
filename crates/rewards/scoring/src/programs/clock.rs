//! Measures a program's own time for a request. The time in which an environment waits for the
//! model doesn't count, because a long completion on a slow device can take hours.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// The clock runs while no [`Pause`] exists. Clones share the pauses.
#[derive(Clone, Default)]
pub struct ProgramClock {
    pauses: watch::Sender<usize>,
}

#[must_use]
pub struct Pause<'a>(&'a ProgramClock);

impl ProgramClock {
    pub fn pause(&self) -> Pause<'_> {
        self.pauses.send_modify(|pauses| *pauses += 1);
        Pause(self)
    }

    /// Returns the result of `work`, or `None` once the clock has run for `limit`.
    pub(super) async fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            () = self.sleep(limit) => None,
        }
    }

    async fn sleep(&self, mut left: Duration) {
        let mut pauses = self.pauses.subscribe();
        while !left.is_zero() {
            // The channel can't close, because `self` has its sender.
            let _ = pauses.wait_for(|count| *count == 0).await;
            let resumed = Instant::now();
            let _ = timeout(left, pauses.changed()).await;
            left = left.saturating_sub(resumed.elapsed());
        }
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.pauses.send_modify(|pauses| *pauses -= 1);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Each turn takes the program 4 s, and the model an hour.
    async fn play(clock: &ProgramClock, turns: u32) {
        for _ in 0..turns {
            sleep(Duration::from_secs(4)).await;
            let _call = clock.pause();
            // A concurrent call that ends earlier must not restart the clock.
            drop(clock.pause());
            sleep(Duration::from_secs(3600)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_time_between_model_calls_counts() {
        let clock = ProgramClock::default();
        let limit = Duration::from_secs(10);
        assert_eq!(clock.timeout(limit, play(&clock, 2)).await, Some(()));
        assert_eq!(clock.timeout(limit, play(&clock, 3)).await, None);
    }
}
