//! Estimates how the time of a forward pass grows with its rows.
//!
//! A small pass is bound by memory bandwidth, because it reads all weights once, and a large one is
//! bound by arithmetic. The *ridge* is the number of rows at which both take equally long, and
//! `sqrt(ridge² + rows²)` fits measured times well. A straight line, as in `pass_meter`, would
//! overstate the cost of the first few rows, which are those that drafts add.

/// The candidates for the ridge are the powers of √2 from 1 to 1,024.
const CANDIDATES: usize = 21;
/// The weight of the assumed ridge, against one comparison of two passes.
const PRIOR_WEIGHT: f64 = 0.2;
/// The number of comparisons after which one's weight has fallen to 1/e.
const MEMORY: f64 = 200.0;

#[derive(Clone, Debug)]
pub struct Roofline {
    ridge: f64,
    /// `None` if the ridge is fixed.
    fit: Option<Fit>,
}

#[derive(Clone, Debug)]
struct Fit {
    assumed_ridge: f64,
    /// For each candidate, the sum of its absolute errors.
    errors: [f64; CANDIDATES],
    /// The rows and seconds of the previous pass.
    previous: Option<(usize, f64)>,
}

impl Roofline {
    /// The ridge that is assumed for a CPU until passes of different sizes have been timed.
    pub const CPU_RIDGE: f64 = 6.0;
    /// The same for a GPU. Its peak in bf16 is 100 to 300 times its memory bandwidth.
    pub const GPU_RIDGE: f64 = 128.0;

    /// Starts from this ridge, and then follows the measured passes.
    pub fn measured(assumed_ridge: f64) -> Self {
        Self {
            ridge: assumed_ridge,
            fit: Some(Fit {
                assumed_ridge,
                errors: [0.0; CANDIDATES],
                previous: None,
            }),
        }
    }

    /// Ignores measurements, which makes drafts reproducible in tests and replays.
    pub fn fixed(ridge: f64) -> Self {
        Self { ridge, fit: None }
    }

    /// Returns the time of a pass, in units of the arithmetic of one row.
    pub(super) fn time(&self, rows: usize) -> f64 {
        self.ridge.hypot(rows as f64)
    }

    /// Compares a pass with the one before it. Their ratio doesn't depend on what changes slowly,
    /// such as the sequences' lengths and the machine's load.
    pub fn record(&mut self, rows: usize, seconds: f64) {
        let Some(fit) = &mut self.fit else { return };
        let Some((rows_before, seconds_before)) = fit.previous.replace((rows, seconds)) else {
            return;
        };
        let measured = (seconds / seconds_before).ln();
        if rows == rows_before || !measured.is_finite() {
            return;
        }
        let mut lowest = f64::INFINITY;
        for (index, error) in fit.errors.iter_mut().enumerate() {
            let ridge = (index as f64 / 2.0).exp2();
            let expected = (ridge.hypot(rows as f64) / ridge.hypot(rows_before as f64)).ln();
            *error = *error * (1.0 - 1.0 / MEMORY) + (measured - expected).abs();
            let total = *error + PRIOR_WEIGHT * (ridge / fit.assumed_ridge).ln().abs();
            if total < lowest {
                (lowest, self.ridge) = (total, ridge);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ridge_is_found_despite_growing_load_and_pauses() {
        for (ridge, assumed) in [(4.0, 128.0), (8.0, 6.0), (64.0, 6.0)] {
            let mut roofline = Roofline::measured(assumed);
            for pass in 0..300_usize {
                let rows = 1 + pass * 7 % 40;
                let load = 1.0 + pass as f64 / 100.0;
                let pause = if pass % 29 == 0 { 20.0 } else { 1.0 };
                roofline.record(rows, 0.001 * load * pause * f64::hypot(ridge, rows as f64));
            }
            assert!((roofline.ridge / ridge - 1.0).abs() < 0.01, "{roofline:?}");
        }
    }

    #[test]
    fn passes_of_one_size_leave_the_assumption_alone() {
        let mut roofline = Roofline::measured(6.0);
        for pass in 0..50 {
            roofline.record(64, 0.1 + 0.01 * f64::from(pass % 3));
        }
        assert!((roofline.ridge - 6.0).abs() < 1e-9);
    }
}
