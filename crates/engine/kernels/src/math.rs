//! Vectorized math functions: exp, dot products and sums, computed in 16 SIMD lanes.
//!
//! The standard library's `exp` isn't used, because it doesn't vectorize, and its rounding may
//! differ between [`SimdLevel`](crate::SimdLevel)s.

use super::dispatch;

pub const LANES: usize = 16;

/// Computes exp(x) with a relative error below 2e-7. The result is 0 for x below -87.3, and is
/// finite for x up to 88.3.
///
/// The algorithm is that of Cephes' `expf`: range reduction by ln 2, which is split into a high and
/// a low term, followed by a polynomial of degree 6.
#[inline(always)]
pub fn exp(x: f32) -> f32 {
    const ROUND: f32 = 12_582_912.0; // 1.5 * 2^23: adding and subtracting it rounds to an integer
    const LN2_HIGH: f32 = 0.693_359_4;
    const LN2_LOW: f32 = -2.121_944_4e-4;
    let clamped = x.clamp(-87.3, 88.3);
    let shifted = clamped.mul_add(std::f32::consts::LOG2_E, ROUND);
    let n = shifted - ROUND;
    let r = n.mul_add(-LN2_LOW, n.mul_add(-LN2_HIGH, clamped));
    let mut p = 1.987_569_1e-4f32;
    p = p.mul_add(r, 1.398_2e-3);
    p = p.mul_add(r, 8.333_452e-3);
    p = p.mul_add(r, 4.166_579_6e-2);
    p = p.mul_add(r, 1.666_666_5e-1);
    p = p.mul_add(r, 5e-1);
    let y = p.mul_add(r * r, r) + 1.0;
    // The low bits of `shifted` hold the integer n, so shifting them into the exponent field builds
    // 2^n without a float-to-integer conversion.
    let scale = f32::from_bits(shifted.to_bits().wrapping_add(127) << 23);
    if x < -87.3 { 0.0 } else { y * scale }
}

/// Sums 16 lanes by a pairwise reduction in a fixed order, so that rounding is the same on every
/// processor.
#[inline(always)]
pub fn reduce(mut lanes: [f32; LANES]) -> f32 {
    let mut width = LANES / 2;
    while width > 0 {
        for i in 0..width {
            lanes[i] += lanes[i + width];
        }
        width /= 2;
    }
    lanes[0]
}

/// Returns the dot product of `a` and `b`, which must have the same length.
#[inline(always)]
pub fn dot(a: &[f32], b: &[f32]) -> f32 {
    let mut lanes = [0f32; LANES];
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();
    for (x, y) in a_chunks.iter().zip(b_chunks) {
        for i in 0..LANES {
            lanes[i] = x[i].mul_add(y[i], lanes[i]);
        }
    }
    for (i, (x, y)) in a_rest.iter().zip(b_rest).enumerate() {
        lanes[i] = x.mul_add(*y, lanes[i]);
    }
    reduce(lanes)
}

/// The largest value. NaN is ignored.
#[inline(always)]
pub fn max(values: &[f32]) -> f32 {
    let larger = |a: f32, b: f32| if b > a { b } else { a };
    let mut lanes = [f32::NEG_INFINITY; LANES];
    let (chunks, rest) = values.as_chunks::<LANES>();
    for chunk in chunks {
        for i in 0..LANES {
            lanes[i] = larger(lanes[i], chunk[i]);
        }
    }
    for (lane, value) in lanes.iter_mut().zip(rest) {
        *lane = larger(*lane, *value);
    }
    lanes.into_iter().fold(f32::NEG_INFINITY, larger)
}

/// The statistics of a row of logits that the softmax and the entropy are computed from.
#[derive(Clone, Copy, Debug)]
pub struct ExpSum {
    /// The largest logit after division by the temperature.
    pub max: f32,
    /// The softmax denominator: the sum of `exp(x-max)` over all temperature-scaled logits x.
    pub sum: f64,
    /// The sum of `exp(x-max)*(x-max)` over all temperature-scaled logits x, which is needed for
    /// the entropy.
    pub weighted: f64,
}

/// The number of logits per chunk when their exponentials are summed. Each chunk is summed in f32,
/// and the chunk sums are added in f64.
pub const CHUNK: usize = 512;

dispatch!(
    /// Writes exp(logit * inverse_temperature - max) of every element to `exps`, and the sum of
    /// each [`CHUNK`] of them to `sums`, which has `logits.len().div_ceil(CHUNK)` entries.
    pub fn exp_sum(
        logits: &[f32],
        inverse_temperature: f32,
        exps: &mut [f32],
        sums: &mut [f64],
    ) -> ExpSum {
        let max = max(logits) * inverse_temperature;
        let (mut sum, mut weighted) = (0f64, 0f64);
        for ((xs, es), total) in logits.chunks(CHUNK).zip(exps.chunks_mut(CHUNK)).zip(sums) {
            let mut s = [0f32; LANES];
            let mut w = [0f32; LANES];
            let (x_chunks, x_rest) = xs.as_chunks::<LANES>();
            let (e_chunks, e_rest) = es.as_chunks_mut::<LANES>();
            for (x, e) in x_chunks.iter().zip(e_chunks) {
                for i in 0..LANES {
                    let d = x[i].mul_add(inverse_temperature, -max);
                    e[i] = exp(d);
                    s[i] += e[i];
                    w[i] = e[i].mul_add(d, w[i]);
                }
            }
            for (i, (x, e)) in x_rest.iter().zip(e_rest).enumerate() {
                let d = x.mul_add(inverse_temperature, -max);
                *e = exp(d);
                s[i] += *e;
                w[i] = e.mul_add(d, w[i]);
            }
            *total = f64::from(reduce(s));
            sum += *total;
            weighted += f64::from(reduce(w));
        }
        ExpSum { max, sum, weighted }
    }
);

dispatch!(
    /// Writes the squared Euclidean distance from `x` of each row, which has the length of `x`.
    pub fn squared_distances(x: &[f32], rows: &[f32], out: &mut [f32]) {
        let mut difference = vec![0f32; x.len()];
        for (row, out) in rows.chunks(x.len()).zip(out) {
            for ((difference, a), b) in difference.iter_mut().zip(row).zip(x) {
                *difference = a - b;
            }
            *out = dot(&difference, &difference);
        }
    }
);

dispatch!(
    pub fn add(x: &[f32], y: &mut [f32]) {
        for (y, x) in y.iter_mut().zip(x) {
            *y += x;
        }
    }
);

dispatch!(
    pub fn scale(factor: f32, x: &[f32], out: &mut [f32]) {
        for (out, x) in out.iter_mut().zip(x) {
            *out = factor * x;
        }
    }
);

dispatch!(
    /// Returns the largest value, like [`max`], using the SIMD level that was selected at run time.
    pub fn largest(values: &[f32]) -> f32 {
        max(values)
    }
);

/// The number of logits at or above a threshold, and their unnormalized probability mass.
#[derive(Clone, Copy, Debug)]
pub struct Within {
    pub count: usize,
    /// The sum of the exponentials of the logits at or above the threshold.
    pub sum: f64,
}

dispatch!(
    /// Counts the elements with logit * inverse_temperature >= bound, and adds up their `exps`.
    pub fn within(logits: &[f32], inverse_temperature: f32, bound: f32, exps: &[f32]) -> Within {
        let mut all = Within { count: 0, sum: 0.0 };
        for (xs, es) in logits.chunks(CHUNK).zip(exps.chunks(CHUNK)) {
            let (mut counts, mut sums) = ([0f32; LANES], [0f32; LANES]);
            let (x_chunks, x_rest) = xs.as_chunks::<LANES>();
            let (e_chunks, e_rest) = es.as_chunks::<LANES>();
            for (x, e) in x_chunks.iter().zip(e_chunks) {
                for i in 0..LANES {
                    let inside = x[i] * inverse_temperature >= bound;
                    counts[i] += if inside { 1.0 } else { 0.0 };
                    sums[i] += if inside { e[i] } else { 0.0 };
                }
            }
            for (i, (x, e)) in x_rest.iter().zip(e_rest).enumerate() {
                if x * inverse_temperature >= bound {
                    counts[i] += 1.0;
                    sums[i] += e;
                }
            }
            all.count += reduce(counts) as usize;
            all.sum += f64::from(reduce(sums));
        }
        all
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_is_within_two_ulp_of_f64() {
        let mut worst = 0f64;
        for i in -870_000..880_000 {
            let x = i as f32 * 1e-4;
            let want = f64::from(x).exp();
            worst = worst.max((f64::from(exp(x)) - want).abs() / want);
        }
        assert!(worst < 2e-7, "worst relative error {worst}");
        assert_eq!(exp(-100.0), 0.0);
        assert_eq!(exp(f32::NEG_INFINITY), 0.0);
        assert_eq!(exp(0.0), 1.0);
    }

    #[test]
    fn the_maximum_and_the_sum_above_a_threshold_match_the_reference() {
        for n in [1, 15, 33, 1100] {
            let x: Vec<f32> = (0..n).map(|i| (i * 37 % 101) as f32 - 50.0).collect();
            let exps: Vec<f32> = x.iter().map(|x| x * 0.01 + 1.0).collect();
            let most = x.iter().cloned().fold(f32::NEG_INFINITY, f32::max);
            assert_eq!(largest(&x), most);
            let got = within(&x, 0.5, 3.0, &exps);
            let inside = || x.iter().zip(&exps).filter(|(x, _)| **x >= 6.0);
            assert_eq!(got.count, inside().count());
            let sum: f64 = inside().map(|(_, e)| f64::from(*e)).sum();
            assert!((got.sum - sum).abs() <= 1e-6 * sum);
        }
        assert_eq!(largest(&[f32::NAN, 1.0]), 1.0);
    }

    #[test]
    fn exp_sum_equals_f64_for_any_length() {
        for n in [1, 15, 16, 17, 511, 513, 5000] {
            let logits: Vec<f32> = (0..n)
                .map(|i| ((i * 37 % 101) as f32 - 50.0) * 0.2)
                .collect();
            let (mut exps, mut sums) = (vec![0f32; n], vec![0f64; n.div_ceil(CHUNK)]);
            let got = exp_sum(&logits, 0.5, &mut exps, &mut sums);
            let xs: Vec<f64> = logits.iter().map(|x| f64::from(*x) * 0.5).collect();
            let max = xs.iter().cloned().fold(f64::NEG_INFINITY, f64::max);
            let sum: f64 = xs.iter().map(|x| (x - max).exp()).sum();
            let weighted: f64 = xs.iter().map(|x| (x - max).exp() * (x - max)).sum();
            assert!((got.sum - sum).abs() / sum < 1e-6);
            assert!((got.weighted - weighted).abs() <= 1e-5 * weighted.abs() + 1e-6);
            assert!((sums.iter().sum::<f64>() - got.sum).abs() < 1e-9 * got.sum);
        }
    }
}
