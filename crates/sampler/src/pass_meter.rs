//! Measures an engine's speed as the cost of a forward pass: a fixed time plus a time per row.
//!
//! The ratio of the two is a property of the device, so it is fitted over many passes. Their size
//! changes with the machine's load, so it follows the last few seconds.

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
/// A pass counts as at most this many times its expected time, so that a process that was suspended
/// once doesn't look slow for long.
const MAX_SURPRISE: f64 = 4.0;

/// Exponentially weighted sums over passes.
#[derive(Clone, Copy, Debug, Default)]
struct Sums {
    passes: f64,
    rows: f64,
    seconds: f64,
    rows_squared: f64,
    rows_times_seconds: f64,
}

impl Sums {
    fn add(&mut self, rows: f64, seconds: f64, decay: f64) {
        self.passes = decay * self.passes + 1.0;
        self.rows = decay * self.rows + rows;
        self.seconds = decay * self.seconds + seconds;
        self.rows_squared = decay * self.rows_squared + rows * rows;
        self.rows_times_seconds = decay * self.rows_times_seconds + rows * seconds;
    }

    /// Fits a line by least squares, and returns its intercept divided by its slope.
    fn fixed_rows(&self) -> f64 {
        let mean_rows = self.rows / self.passes;
        let mean_seconds = self.seconds / self.passes;
        let variance = self.rows_squared / self.passes - mean_rows * mean_rows;
        if self.passes < MIN_PASSES || variance < (0.1 * mean_rows).powi(2) {
            return ASSUMED_FIXED_ROWS;
        }
        let slope = (self.rows_times_seconds / self.passes - mean_rows * mean_seconds) / variance;
        if slope <= 0.0 {
            return MAX_FIXED_ROWS;
        }
        (mean_seconds / slope - mean_rows).clamp(1.0, MAX_FIXED_ROWS)
    }
}

#[derive(Debug, Default)]
pub(crate) struct PassMeter {
    all: Sums,
    recent: Sums,
}

impl PassMeter {
    pub(crate) fn record(&mut self, rows: u64, seconds: f64) {
        let rows = rows as f64;
        let seconds = match self.cost() {
            Some(cost) if self.all.passes >= MIN_PASSES => {
                seconds.min(MAX_SURPRISE * (cost.fixed_seconds + rows * cost.row_seconds))
            }
            _ => seconds,
        };
        self.all.add(rows, seconds, (-1.0 / FIT_PASSES).exp());
        self.recent
            .add(rows, seconds, (-seconds / RECENT_SECONDS).exp());
    }

    /// Returns `None` until a pass has taken a measurable time.
    pub(crate) fn cost(&self) -> Option<PassCost> {
        let recent = &self.recent;
        if recent.seconds == 0.0 {
            return None;
        }
        let fixed_rows = self.all.fixed_rows();
        let row_seconds = recent.seconds / (recent.rows + fixed_rows * recent.passes);
        Some(PassCost {
            fixed_seconds: fixed_rows * row_seconds,
            row_seconds,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a batch that shrinks from 64 rows to one, on a device with the given times.
    fn record_batch(meter: &mut PassMeter, fixed_seconds: f64, row_seconds: f64) {
        for rows in (1..=64).rev() {
            meter.record(rows, fixed_seconds + row_seconds * rows as f64);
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
    fn one_pause_is_forgiven_and_a_lasting_slowdown_is_not() {
        let mut meter = PassMeter::default();
        record_batch(&mut meter, 0.02, 0.004);
        let before = full_pass(&meter);
        meter.record(8, 30.0);
        assert!(full_pass(&meter) < 1.1 * before);
        record_batch(&mut meter, 0.2, 0.04);
        assert!(full_pass(&meter) > 7.0 * before, "{:?}", meter.cost());
    }
}
