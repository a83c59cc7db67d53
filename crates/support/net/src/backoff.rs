//! Exponential backoff with jitter. This module only computes the delays: the caller provides the
//! random seed and does the sleeping.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// The upper bound of the first delay.
const INITIAL_DELAY: Duration = Duration::from_millis(200);
/// The default maximum delay.
pub const MAX_DELAY: Duration = Duration::from_secs(10);

/// Produces exponentially growing retry delays. Each delay is random, between 50% and 100% of the
/// current upper bound, so that processes that lost the same server don't all reconnect at once.
#[derive(Clone, Debug)]
pub struct Backoff {
    longest: Duration,
    ceiling: Duration,
    rng: ChaCha8Rng,
}

impl Backoff {
    /// Creates a backoff with delays of at most `longest`. The same seed gives the same delays.
    pub fn new(longest: Duration, seed: u64) -> Self {
        Self {
            longest,
            ceiling: INITIAL_DELAY.min(longest),
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Derives a seed from the process id and `name`, so that processes get different jitter.
    pub fn seed_for(name: &str) -> u64 {
        let mut text = name.as_bytes().to_vec();
        text.extend(tina_base::threads::process_id().to_le_bytes());
        let [a, b, c, d, e, f, g, h, ..] = tina_base::digest::sha256(&text);
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }

    /// Returns a wait in `[ceiling / 2, ceiling)`, and doubles the ceiling.
    pub fn next_wait(&mut self) -> Duration {
        let share: f64 = self.rng.random();
        let wait = self.ceiling.mul_f64(0.5 + share / 2.0);
        self.ceiling = self.ceiling.saturating_mul(2).min(self.longest);
        wait
    }

    /// Restarts from the shortest delay. Call this after a success.
    pub fn reset(&mut self) {
        self.ceiling = INITIAL_DELAY.min(self.longest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(seed: u64, count: usize) -> Vec<Duration> {
        let mut backoff = Backoff::new(MAX_DELAY, seed);
        (0..count).map(|_| backoff.next_wait()).collect()
    }

    #[test]
    fn waits_double_up_to_the_maximum_and_stay_in_the_upper_half() {
        let mut ceiling = Duration::from_millis(200);
        for wait in waits(7, 40) {
            assert!(
                wait >= ceiling / 2 && wait <= ceiling,
                "{wait:?} under {ceiling:?}"
            );
            ceiling = (ceiling * 2).min(Duration::from_secs(10));
        }
    }

    #[test]
    fn the_seed_alone_decides_the_waits() {
        assert_eq!(waits(1, 10), waits(1, 10));
        assert_ne!(waits(1, 10), waits(2, 10));
    }

    #[test]
    fn reset_starts_over() {
        let mut backoff = Backoff::new(MAX_DELAY, 3);
        for _ in 0..8 {
            backoff.next_wait();
        }
        backoff.reset();
        assert!(backoff.next_wait() <= Duration::from_millis(200));
    }

    #[test]
    fn a_limit_below_the_first_ceiling_holds_too() {
        let longest = Duration::from_millis(1);
        let mut backoff = Backoff::new(longest, 0);
        assert!((0..5).all(|_| backoff.next_wait() <= longest));
    }
}
