//! Loops that sample many random numbers. The seed determines the result on every machine.

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// Samples `count` values uniformly from `around ± spread`.
///
/// # Panics
/// When `spread` isn't positive and finite.
pub fn uniform(count: usize, around: f32, spread: f32, seed: u64) -> Vec<f32> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let values = (0..count).map(|_| around + rng.random_range(-spread..spread));
    values.collect()
}

/// Resamples the values with replacement, and returns the mean of each resample, in ascending order.
pub fn bootstrap_means(values: &[f64], resamples: usize, seed: u64) -> Vec<f64> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let count = values.len();
    let mut means: Vec<f64> = (0..resamples)
        .map(|_| {
            let sum: f64 = (0..count).map(|_| values[rng.random_range(0..count)]).sum();
            sum / count as f64
        })
        .collect();
    means.sort_unstable_by(f64::total_cmp);
    means
}
