//! Spaces the writes of checkpoints and adapters by time. The journal can rebuild any step, so a
//! step that wasn't written only costs a replay after a crash.

use std::time::Duration;

/// Writing this much costs little more than the journal's own records, so it is never put off.
const SMALL_BYTES: u64 = 4_000_000;
/// The average rate at which larger files are written.
const BYTES_PER_SECOND: u64 = 500_000;
/// This bounds the steps that are replayed after a crash, however large the files are.
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// Returns the time to leave between two writes of `bytes` each.
pub fn save_interval(bytes: u64) -> Duration {
    if bytes <= SMALL_BYTES {
        return Duration::ZERO;
    }
    Duration::from_secs(bytes / BYTES_PER_SECOND).min(MAX_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_the_size_up_to_ten_minutes() {
        let seconds = [1, 30, 148, 444].map(|mb| save_interval(mb * 1_000_000).as_secs());
        assert_eq!(seconds, [0, 60, 296, 600]);
    }
}
