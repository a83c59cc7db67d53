//! Elementwise operations and the AdamW optimizer step.

use half::bf16;

use super::{bf16::round, dispatch, math, task_size::for_each_range};

/// Adds `x` to `out` elementwise. The slices must have the same length.
#[track_caller]
pub fn add(out: &mut [f32], x: &[f32]) {
    for_each_range(out, |range, out| math::add(&x[range], out));
}

dispatch!(
    fn scale_chunk(factor: f32, values: &mut [f32]) {
        values.iter_mut().for_each(|value| *value *= factor);
    }
);

pub fn scale(values: &mut [f32], factor: f32) {
    for_each_range(values, |_, values| scale_chunk(factor, values));
}

dispatch!(
    fn multiply_chunk(x: &[f32], y: &[f32], out: &mut [f32]) {
        for ((out, x), y) in out.iter_mut().zip(x).zip(y) {
            *out = x * y;
        }
    }
);

/// Writes the elementwise product of `x` and `y` to `out`. The slices must have the same length.
pub fn multiply(x: &[f32], y: &[f32], out: &mut [f32]) {
    for_each_range(out, |part, out| {
        multiply_chunk(&x[part.clone()], &y[part], out);
    });
}

/// Whether no value is infinite or NaN. It doesn't return early, so that the loop is vectorized.
pub fn all_finite(values: &[half::f16]) -> bool {
    values
        .iter()
        .fold(true, |all, value| all & value.is_finite())
}

/// Adds the squares of `x` to `sum` one after the other, so that the result doesn't depend on the processor.
pub fn add_squares(sum: f64, x: &[f32]) -> f64 {
    x.iter().fold(sum, |sum, x| sum + f64::from(*x).powi(2))
}

dispatch!(
    /// Writes `scale * x`, rounded to bf16, to `out` on the calling thread. The slices must have
    /// the same length.
    pub fn scaled_to_bf16(x: &[f32], scale: f32, out: &mut [bf16]) {
        for (out, x) in out.iter_mut().zip(x) {
            *out = round(x * scale);
        }
    }
);

/// The coefficients of one AdamW step, which all parameters share.
#[derive(Clone, Copy, Debug)]
pub struct AdamWUpdate {
    /// The factor by which gradients are multiplied before the update, for example for gradient
    /// clipping.
    pub gradient_scale: f32,
    /// `[β1, 1 - β1]`: the weights of the old first moment and of the new gradient.
    pub first_moment_weights: [f32; 2],
    /// `[β2, 1 - β2]`: the weights of the old second moment and of the squared gradient.
    pub second_moment_weights: [f32; 2],
    /// The reciprocal square root of the second moment's bias correction.
    pub root_scale: f32,
    /// The ε that is added to the square root of the second moment.
    pub eps: f32,
    /// The learning rate divided by the first moment's bias correction.
    pub step_size: f32,
    /// The factor by which decoupled weight decay multiplies each parameter.
    pub weight_decay_factor: f32,
}

dispatch!(
    fn run_adamw(
        update: AdamWUpdate,
        gradients: &[f32],
        parameters: &mut [f32],
        first: &mut [f32],
        second: &mut [f32],
    ) {
        update.apply(gradients, parameters, first, second);
    }
);

impl AdamWUpdate {
    /// Applies the AdamW step to the parameters and their two moments in place. All slices must
    /// have the same length. Every operation is rounded separately (no FMA).
    pub fn run(
        &self,
        gradients: &[f32],
        parameters: &mut [f32],
        first: &mut [f32],
        second: &mut [f32],
    ) {
        run_adamw(*self, gradients, parameters, first, second);
    }

    #[inline(always)]
    fn apply(
        self,
        gradients: &[f32],
        parameters: &mut [f32],
        first: &mut [f32],
        second: &mut [f32],
    ) {
        // Adding 0.0 turns -0.0 into 0.0, which keeps checkpoints bit-identical to those of earlier
        // releases.
        let times = |a: f32, b: f32| a * b + 0.0;
        let moments = first.iter_mut().zip(second);
        for ((parameter, gradient), (first, second)) in
            parameters.iter_mut().zip(gradients).zip(moments)
        {
            let gradient = times(*gradient, self.gradient_scale);
            *first = times(*first, self.first_moment_weights[0])
                + times(gradient, self.first_moment_weights[1]);
            *second = times(*second, self.second_moment_weights[0])
                + times(gradient * gradient, self.second_moment_weights[1]);
            let root = second.sqrt() * self.root_scale + self.eps;
            *parameter =
                times(*parameter, self.weight_decay_factor) - times(*first / root, self.step_size);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wave(n: usize, step: f32) -> Vec<f32> {
        (0..n).map(|i| (i as f32 * step).sin()).collect()
    }

    #[test]
    fn sums_and_scaled_roundings_reach_every_element() {
        let (x, mut out) = (wave(40_000, 0.1), vec![1.0; 40_000]);
        add(&mut out, &x);
        assert!(out.iter().zip(&x).all(|(o, x)| *o == 1.0 + x));
        let mut products = vec![0.0; 40_000];
        multiply(&x, &out, &mut products);
        assert!(products.iter().zip(&x).all(|(p, x)| *p == x * (1.0 + x)));
        assert_eq!(add_squares(1.0, &[3.0, -0.5]), 10.25);
        let mut half = vec![bf16::ZERO; 40_000];
        scaled_to_bf16(&x, 0.5, &mut half);
        assert!(
            half.iter()
                .zip(&x)
                .all(|(h, x)| *h == bf16::from_f32(x * 0.5))
        );
    }
}
