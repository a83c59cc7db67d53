//! Measures an engine's speed as the cost of a forward pass: a fixed time plus a time per row.
//!
//! The ratio of the two is a property of the device, so it is fitted over many passes. Their size
//! changes with the machine's load, so it follows the last few seconds.
//!
//! A row's time includes reading its KV cache, which on a GPU is most of it. The fit therefore also
//! takes the cache's size. Otherwise that time would count as fixed, because a batch has fewer rows
//! when they are long, and the scheduler would see no gain in spreading samples over workers.
//!
//! A worker that is taken to be faster than it is delays the whole cluster. So the meter errs on the
//! slow side: it follows a slowdown at once, and reports the upper end of an uncertain fixed time.

use std::mem::take;

use tina_proto::v1::PassCost;

/// The fixed time in rows that is assumed until passes of different sizes have been seen.
const ASSUMED_FIXED_ROWS: f64 = 8.0;
const MAX_FIXED_ROWS: f64 = 1000.0;
/// The number of passes after which an observation's weight in the fit has fallen to 1/e.
const FIT_PASSES: f64 = 2000.0;
/// The number of passes that a fit needs.
const MIN_PASSES: f64 = 8.0;
/// The busy time in seconds after which an observation's weight in the speed has fallen to 1/e.
const RECENT_SECONDS: f64 = 4.0;
/// The fixed time is raised by this many standard errors of the fit.
const STANDARD_ERRORS: f64 = 2.0;
/// A pass was interrupted if it took this many times its expected time, plus `NOTICEABLE_SECONDS`.
const INTERRUPTED: f64 = 4.0;
/// Passes that keep taking this many times their expected time show that the speed has changed.
const SLOWDOWN: f64 = 2.0;
/// Shorter delays are the usual noise of an operating system, and are simply averaged.
const NOTICEABLE_SECONDS: f64 = 0.1;
/// The KV cache's size is fitted only if this fraction of its variance doesn't follow from the rows.
const MIN_INDEPENDENT_VARIANCE: f64 = 0.01;

/// Exponentially weighted sums over passes.
#[derive(Clone, Copy, Debug, Default)]
struct Sums {
    passes: f64,
    rows: f64,
    bytes: f64,
    seconds: f64,
    rows_squared: f64,
    bytes_squared: f64,
    seconds_squared: f64,
    rows_times_bytes: f64,
    rows_times_seconds: f64,
    bytes_times_seconds: f64,
}

/// The parts of a pass's time, in units of the time of a row with a KV cache of the mean size.
#[derive(Clone, Copy, Debug)]
struct Shape {
    fixed: f64,
    /// The largest fixed time that the noise of the fit leaves plausible.
    max_fixed: f64,
    per_row: f64,
    per_byte: f64,
}

impl Shape {
    fn without_kv_cache(fixed: f64) -> Self {
        Self {
            fixed,
            max_fixed: fixed,
            per_row: 1.0,
            per_byte: 0.0,
        }
    }
}

impl Sums {
    fn add(&mut self, rows: f64, bytes: f64, seconds: f64, decay: f64) {
        self.passes = decay * self.passes + 1.0;
        self.rows = decay * self.rows + rows;
        self.bytes = decay * self.bytes + bytes;
        self.seconds = decay * self.seconds + seconds;
        self.rows_squared = decay * self.rows_squared + rows * rows;
        self.bytes_squared = decay * self.bytes_squared + bytes * bytes;
        self.seconds_squared = decay * self.seconds_squared + seconds * seconds;
        self.rows_times_bytes = decay * self.rows_times_bytes + rows * bytes;
        self.rows_times_seconds = decay * self.rows_times_seconds + rows * seconds;
        self.bytes_times_seconds = decay * self.bytes_times_seconds + bytes * seconds;
    }

    /// Fits the time to the rows and the KV cache's size by least squares.
    fn shape(&self) -> Shape {
        let rows = self.rows / self.passes;
        let bytes = self.bytes / self.passes;
        let seconds = self.seconds / self.passes;
        let rows_variance = self.rows_squared / self.passes - rows * rows;
        if self.passes < MIN_PASSES || rows_variance < (0.1 * rows).powi(2) {
            return Shape::without_kv_cache(ASSUMED_FIXED_ROWS);
        }

        // The time per byte comes from the part of the cache's size that the rows don't explain.
        let bytes_variance = self.bytes_squared / self.passes - bytes * bytes;
        let rows_with_bytes = self.rows_times_bytes / self.passes - rows * bytes;
        let rows_with_seconds = self.rows_times_seconds / self.passes - rows * seconds;
        let bytes_with_seconds = self.bytes_times_seconds / self.passes - bytes * seconds;
        let bytes_per_row = rows_with_bytes / rows_variance;
        let independent = bytes_variance - bytes_per_row * rows_with_bytes;
        let mut per_byte = 0.0;
        if independent > MIN_INDEPENDENT_VARIANCE * bytes_variance.max(bytes * bytes) {
            per_byte = (bytes_with_seconds - bytes_per_row * rows_with_seconds) / independent;
            per_byte = per_byte.max(0.0);
        }
        let per_row = (rows_with_seconds / rows_variance - bytes_per_row * per_byte).max(0.0);

        let row_seconds = per_row + per_byte * bytes / rows;
        if row_seconds <= 0.0 {
            return Shape::without_kv_cache(MAX_FIXED_ROWS);
        }

        let seconds_variance = self.seconds_squared / self.passes - seconds * seconds;
        let explained = per_row * rows_with_seconds + per_byte * bytes_with_seconds;
        let unexplained = (seconds_variance - explained).max(0.0);
        let standard_error = (unexplained / rows_variance / self.passes).sqrt();
        let min_row_seconds = (row_seconds - STANDARD_ERRORS * standard_error).max(0.0);
        Shape {
            fixed: (seconds / row_seconds - rows).clamp(1.0, MAX_FIXED_ROWS),
            max_fixed: (seconds / min_row_seconds - rows).clamp(1.0, MAX_FIXED_ROWS),
            per_row: per_row / row_seconds,
            per_byte: per_byte / row_seconds,
        }
    }
}

/// The latest passes, if together they were much slower than expected (a CUSUM test).
#[derive(Debug, Default)]
struct Slowdown {
    passes: Sums,
    /// The time that these passes took beyond `SLOWDOWN` times their expected time.
    excess_seconds: f64,
}

/// Estimates the cost of an engine's forward passes from their times.
#[derive(Debug, Default)]
pub struct PassMeter {
    all: Sums,
    recent: Sums,
    slowdown: Slowdown,
    /// The busy time that must pass before another interruption is forgiven.
    probation_seconds: f64,
}

impl PassMeter {
    pub fn record(&mut self, rows: u64, kv_bytes: u64, seconds: f64) {
        let rows = rows as f64;
        let bytes = kv_bytes as f64;
        let mut fitted_seconds = seconds;
        if self.recent.seconds > 0.0 {
            let shape = self.all.shape();
            let size = shape.fixed + rows * shape.per_row + bytes * shape.per_byte;
            let expected = size * self.row_seconds(shape);
            let limit = INTERRUPTED * expected + NOTICEABLE_SECONDS;
            if seconds > limit && self.all.passes >= MIN_PASSES {
                // A process that was suspended once isn't slow, but one that is suspended again is.
                let is_forgiven = self.probation_seconds <= 0.0;
                self.probation_seconds = RECENT_SECONDS;
                if is_forgiven {
                    return;
                }
                fitted_seconds = limit;
            } else {
                self.probation_seconds -= seconds;
            }
            self.detect_slowdown(rows, bytes, seconds, expected);
        }

        self.all
            .add(rows, bytes, fitted_seconds, (-1.0 / FIT_PASSES).exp());
        self.recent
            .add(rows, bytes, seconds, (-seconds / RECENT_SECONDS).exp());
    }

    /// Forgets the earlier speed once it is clear that it no longer holds. The average would take
    /// many short steps to follow, because a slow worker adds few passes to it.
    fn detect_slowdown(&mut self, rows: f64, bytes: f64, seconds: f64, expected: f64) {
        let slowdown = &mut self.slowdown;
        slowdown.excess_seconds += seconds - SLOWDOWN * expected;
        // A single pass exceeds the threshold only if it was interrupted.
        let threshold = (INTERRUPTED - SLOWDOWN) * expected + NOTICEABLE_SECONDS;
        if slowdown.excess_seconds > threshold {
            self.recent = take(slowdown).passes;
        } else if slowdown.excess_seconds > 0.0 {
            slowdown.passes.add(rows, bytes, seconds, 1.0);
        } else {
            *slowdown = Slowdown::default();
        }
    }

    fn row_seconds(&self, shape: Shape) -> f64 {
        let recent = &self.recent;
        let size = recent.passes * shape.fixed
            + recent.rows * shape.per_row
            + recent.bytes * shape.per_byte;
        recent.seconds / size
    }

    /// Returns `None` until a pass has taken a measurable time.
    pub fn cost(&self) -> Option<PassCost> {
        if self.recent.seconds == 0.0 {
            return None;
        }
        let shape = self.all.shape();
        let cautious = Shape {
            fixed: shape.max_fixed,
            ..shape
        };
        Some(PassCost {
            fixed_seconds: cautious.fixed * self.row_seconds(cautious),
            row_seconds: self.row_seconds(shape),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a batch that shrinks from 64 rows to one, on a device with the given times.
    fn record_batch(meter: &mut PassMeter, fixed_seconds: f64, row_seconds: f64) {
        for rows in (1..=64).rev() {
            meter.record(rows, 0, fixed_seconds + row_seconds * rows as f64);
        }
    }

    fn full_pass(meter: &PassMeter) -> f64 {
        let cost = meter.cost().unwrap();
        cost.fixed_seconds + 64.0 * cost.row_seconds
    }

    #[test]
    fn the_costs_of_a_cpu_and_a_gpu_are_recovered() {
        for (fixed_seconds, row_seconds) in [(0.02, 0.004), (0.005, 0.000_05)] {
            let mut meter = PassMeter::default();
            assert_eq!(meter.cost(), None);
            record_batch(&mut meter, fixed_seconds, row_seconds);
            let cost = meter.cost().unwrap();
            assert!((cost.fixed_seconds / fixed_seconds - 1.0).abs() < 1e-6);
            assert!((cost.row_seconds / row_seconds - 1.0).abs() < 1e-6);
        }
    }

    #[test]
    fn reading_the_kv_cache_counts_for_the_rows_and_not_as_fixed() {
        // Sequences grow while the batch shrinks, so a pass with more rows is often the faster one.
        let mut meter = PassMeter::default();
        for pass in 0..3200 {
            let rows = 32 - pass / 150;
            let kv_bytes = rows * pass * 30_000;
            meter.record(rows, kv_bytes, 0.007 + kv_bytes as f64 / 4e11);
        }
        let cost = meter.cost().unwrap();
        assert!((cost.fixed_seconds / 0.007 - 1.0).abs() < 1e-6, "{cost:?}");
        assert!((1e-4..2e-4).contains(&cost.row_seconds), "{cost:?}");
    }

    #[test]
    fn one_pause_is_forgiven_and_a_lasting_slowdown_is_not() {
        let mut meter = PassMeter::default();
        record_batch(&mut meter, 0.02, 0.004);
        let before = full_pass(&meter);
        meter.record(8, 0, 30.0);
        assert!(full_pass(&meter) < 1.1 * before);
        record_batch(&mut meter, 0.2, 0.04);
        assert!(full_pass(&meter) > 7.0 * before, "{:?}", meter.cost());
    }

    #[test]
    fn repeated_pauses_count_in_full() {
        // The process runs for 100 ms of every second, and a pass takes 5 ms.
        let mut meter = PassMeter::default();
        for pass in 1..=119 {
            meter.record(64, 0, if pass % 20 == 0 { 0.905 } else { 0.005 });
        }
        assert!(full_pass(&meter) > 0.04, "{:?}", meter.cost());
    }

    #[test]
    fn a_slowdown_is_followed_within_a_short_step_and_so_is_the_recovery() {
        let mut meter = PassMeter::default();
        (0..1000).for_each(|_| meter.record(64, 0, 0.01));
        (0..5).for_each(|_| meter.record(64, 0, 0.1));
        assert!(full_pass(&meter) > 0.09, "{:?}", meter.cost());
        (0..300).for_each(|_| meter.record(64, 0, 0.01));
        assert!(full_pass(&meter) < 0.012, "{:?}", meter.cost());
    }

    #[test]
    fn a_few_noisy_passes_dont_hide_the_fixed_time() {
        // The true fixed time is 20 ms. By chance the larger passes were delayed more.
        let mut meter = PassMeter::default();
        for (rows, delay) in [(64, 0.03), (48, 0.0), (64, 0.0), (48, 0.01)].repeat(3) {
            meter.record(rows, 0, 0.02 + 0.0005 * rows as f64 + delay);
        }
        let cost = meter.cost().unwrap();
        assert!(cost.fixed_seconds >= 0.02, "{cost:?}");
    }
}
