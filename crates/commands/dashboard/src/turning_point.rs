//! Finds turning points in training curves: the phase transition of the Tina paper (arXiv
//! 2504.15777).
//!
//! In the paper, the format reward peaks and collapses at about the step where the completion
//! length reaches a trough and rebounds. The accuracy reward has no such turning point, and the
//! best checkpoints are near that step. The paper doesn't define a turning point, so this module
//! uses the following rule:
//!
//! 1. Non-finite values are dropped. The curve is smoothed with a centered moving average over w
//!    steps, where w is a twentieth of the run rounded down to an odd number, and at least 3. The
//!    two ends, where the window is incomplete, are ignored.
//! 2. A change in the smoothed curve is significant if it is at least
//!    `d = max(7 s / sqrt(w), 0.05 m)`. The first term is 7 standard errors of a smoothed value,
//!    which keeps false positives on pure noise below 1 in 1,000 at any length. m is the largest
//!    absolute smoothed value. s is the per-step noise, estimated by von Neumann's mean square
//!    successive difference, which is robust to slow trends:
//!    `s^2 = sum (x[t+1] - x[t])^2 / (2 (n - 1))`.
//! 3. The peak is the last maximum of the smoothed curve. It is a turning point if it is at least d
//!    above both the lowest earlier value and the lowest later value. A trough is a peak of the
//!    negated curve.
//!
//! The rule above is the only way in which a point counts as a turning point.

/// The minimum number of values in a curve. Shorter curves are too noisy for a turning point to be
/// detected.
const MIN_VALUES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extremum {
    /// The curve goes up, then down.
    Peak,
    /// The curve goes down, then up.
    Trough,
}

/// Returns the smoothing window for `count` values. It is odd and at least 3.
fn window(count: usize) -> usize {
    let window = (count / 20).max(3);
    window - usize::from(window.is_multiple_of(2))
}

/// Computes a centered moving average with an odd `window`, which is truncated at both ends.
/// Non-finite values are skipped, and a window without finite values gives NaN.
fn smoothed(values: &[f64], window: usize) -> Vec<f64> {
    let half = window / 2;
    (0..values.len())
        .map(|at| {
            let near = &values[at.saturating_sub(half)..(at + half + 1).min(values.len())];
            let finite = near.iter().filter(|value| value.is_finite());
            let (sum, count) = finite.fold((0.0, 0u32), |(sum, count), v| (sum + v, count + 1));
            sum / f64::from(count)
        })
        .collect()
}

/// Returns the step of the curve's turning point, if it has one. The (step, value) pairs must be
/// sorted by step.
pub(crate) fn find(curve: &[(u64, f64)], shape: Extremum) -> Option<u64> {
    let sign = match shape {
        Extremum::Peak => 1.0,
        Extremum::Trough => -1.0,
    };
    let finite = curve.iter().filter(|(_, value)| value.is_finite());
    let (steps, values): (Vec<u64>, Vec<f64>) = finite.map(|&(s, v)| (s, sign * v)).unzip();
    if values.len() < MIN_VALUES {
        return None;
    }
    let window = window(values.len());
    let whole = window / 2..values.len() - window / 2;
    let smooth = &smoothed(&values, window)[whole.clone()];

    let jumps = values
        .array_windows()
        .map(|[before, after]| (after - before).powi(2));
    let noise = (jumps.sum::<f64>() / (2.0 * (values.len() - 1) as f64)).sqrt();
    let most = smooth.iter().map(|value| value.abs()).fold(0.0, f64::max);
    // Rounding errors in a flat curve must not count as a turning point.
    let threshold = (7.0 * noise / (window as f64).sqrt())
        .max(0.05 * most)
        .max(f64::MIN_POSITIVE);

    let lowest = |part: &[f64]| part.iter().copied().fold(f64::INFINITY, f64::min);
    let top = smooth.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let at = smooth.iter().rposition(|value| *value >= top)?;
    let has_turned =
        top - lowest(&smooth[..=at]) >= threshold && top - lowest(&smooth[at..]) >= threshold;
    has_turned.then(|| steps[whole][at])
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Samples `shape(t)` at `count` steps for t from 0 to 1, and adds uniform noise of up to
    /// `noise` in either direction.
    fn curve(count: u64, noise: f64, seed: u64, shape: impl Fn(f64) -> f64) -> Vec<(u64, f64)> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        (0..count)
            .map(|at| {
                let t = at as f64 / (count - 1) as f64;
                (at + 1, shape(t) + noise * (2.0 * rng.random::<f64>() - 1.0))
            })
            .collect()
    }

    /// Rises linearly from 0 to 1 between `from` and `to`.
    fn ramp(t: f64, from: f64, to: f64) -> f64 {
        ((t - from) / (to - from)).clamp(0.0, 1.0)
    }

    #[test]
    fn a_format_reward_that_collapses_and_a_length_that_rebounds_turn_at_the_same_step() {
        for seed in 0..50 {
            let format = curve(1000, 0.1, seed, |t| {
                0.2 + 0.7 * ramp(t, 0.0, 0.4) - 0.5 * ramp(t, 0.4, 0.55)
            });
            let peak = find(&format, Extremum::Peak).unwrap();
            assert!((380..=410).contains(&peak), "{peak}, seed {seed}");

            let length = curve(1000, 300.0, seed, |t| {
                3000.0 - 1200.0 * ramp(t, 0.0, 0.4) + 800.0 * ramp(t, 0.4, 0.8)
            });
            let trough = find(&length, Extremum::Trough).unwrap();
            assert!((350..=450).contains(&trough), "{trough}, seed {seed}");
        }
    }

    #[test]
    fn noise_alone_has_no_turning_point() {
        for seed in 0..200 {
            for count in [20, 60, 150, 600] {
                let flat = curve(count, 0.3, seed, |_| 0.5);
                for shape in [Extremum::Peak, Extremum::Trough] {
                    assert_eq!(find(&flat, shape), None, "{count} steps, seed {seed}");
                }
            }
        }
    }

    #[test]
    fn what_only_rises_or_only_falls_has_no_peak() {
        let rising = curve(200, 0.05, 1, |t| t);
        let falling = curve(200, 0.05, 2, |t| 1.0 - t);
        // A curve that rises for the first fifth of the run and then stays flat.
        let full = curve(200, 0.0, 3, |t| ramp(t, 0.0, 0.2));
        let flat: Vec<_> = (1..=50).map(|step| (step, 0.0)).collect();
        for curve in [&rising, &falling, &full, &flat] {
            assert_eq!(find(curve, Extremum::Peak), None);
            assert_eq!(find(curve, Extremum::Trough), None);
        }
    }

    #[test]
    fn after_a_plateau_the_turn_is_where_it_ends() {
        let plateau = curve(400, 0.0, 0, |t| ramp(t, 0.0, 0.2) - ramp(t, 0.7, 0.8));
        let step = find(&plateau, Extremum::Peak).unwrap();
        assert!((265..=281).contains(&step), "{step}");
    }

    #[test]
    fn non_finite_values_are_ignored() {
        let mut curve = curve(300, 0.0, 0, |t| 1.0 - (2.0 * t - 1.0).abs());
        for at in (0..300).step_by(7) {
            curve[at].1 = if at % 2 == 0 { f64::NAN } else { f64::INFINITY };
        }
        let step = find(&curve, Extremum::Peak).unwrap();
        assert!((145..=156).contains(&step), "{step}");
        let none = vec![(1, f64::NAN); 100];
        assert_eq!(find(&none, Extremum::Peak), None);
        assert_eq!(find(&curve[..19], Extremum::Peak), None);
        assert_eq!(find(&[], Extremum::Trough), None);
    }

    #[test]
    fn smoothing_is_a_centred_mean() {
        assert_eq!(
            smoothed(&[0.0, 3.0, f64::NAN, 6.0], 3),
            [1.5, 1.5, 4.5, 6.0]
        );
        assert!(smoothed(&[f64::NAN], 3)[0].is_nan());
        assert_eq!([0, 20, 79, 80, 100, 1000].map(window), [3, 3, 3, 3, 5, 49]);
    }
}
