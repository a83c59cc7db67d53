//! Compares vectors, for the checks of a device. A NaN anywhere in the input gives NaN, which fails
//! every comparison with a tolerance.

use crate::kernels::scatter::mix;

/// Returns reproducible values between -1 and 1.
pub(crate) fn signed_values(count: usize, seed: u64) -> Vec<f32> {
    let value = |index| (mix(seed << 32 | index) % 2001) as f32 / 1000.0 - 1.0;
    (0..count as u64).map(value).collect()
}

pub(crate) fn dot(a: &[f32], b: &[f32]) -> f64 {
    let products = a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b));
    products.sum()
}

/// Returns the L2 distance, relative to the norm of `expected`.
pub(crate) fn relative_error(expected: &[f32], found: &[f32]) -> f32 {
    let squares = expected
        .iter()
        .zip(found)
        .map(|(a, b)| f64::from(a - b).powi(2));
    let distance = squares.sum::<f64>().sqrt();
    if distance == 0.0 {
        return 0.0;
    }
    (distance / dot(expected, expected).sqrt()) as f32
}

/// Like [`relative_error`], but without each row's mean, which has no effect on a softmax.
pub(crate) fn logit_error(expected: &[f32], found: &[f32]) -> f32 {
    let centred = |logits: &[f32]| {
        let mean = mean(logits.iter().copied());
        Vec::from_iter(logits.iter().map(|logit| logit - mean))
    };
    relative_error(&centred(expected), &centred(found))
}

pub(crate) fn mean(values: impl ExactSizeIterator<Item = f32>) -> f32 {
    let count = values.len().max(1);
    (values.map(f64::from).sum::<f64>() / count as f64) as f32
}

/// Returns the largest absolute value. `f32::max` would ignore NaN.
pub(crate) fn largest(errors: impl Iterator<Item = f32>) -> f32 {
    errors.map(f32::abs).max_by(f32::total_cmp).unwrap_or(0.0)
}

/// Returns the middle value, or the larger of the two in the middle.
pub(crate) fn median(mut values: Vec<f32>) -> f32 {
    if values.iter().any(|value| value.is_nan()) {
        return f32::NAN;
    }
    values.sort_by(f32::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shift_of_all_logits_is_no_error() {
        assert_eq!(logit_error(&[1.0, 3.0], &[11.0, 13.0]), 0.0);
        assert_eq!(logit_error(&[1.0, 3.0], &[0.5, 3.5]), 0.5);
    }

    #[test]
    fn a_single_nan_is_never_outvoted() {
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 3.0);
        assert!(median(vec![1.0, 1.0, -f32::NAN]).is_nan());
        assert!(largest([1.0, -f32::NAN].into_iter()).is_nan());
    }
}
