//! Logit softcapping, `cap * tanh(logit / cap)`, and its gradient.

use half::bf16;

use super::{attention::with_scratch, bf16::round, dispatch, math, task_size::for_each_range};

#[derive(Clone, Copy, Debug)]
pub struct Softcap(pub f32);

dispatch!(
    fn cap_chunk(cap: f32, logits: &mut [f32]) {
        let exponent_scale = -2.0 / cap;
        for logit in logits {
            let decay = math::exp(logit.abs() * exponent_scale);
            *logit = (cap * (1.0 - decay) / (1.0 + decay)).copysign(*logit);
        }
    }
);

dispatch!(
    fn scale_by_slopes(softcap: Softcap, capped: &[f32], gradient: &mut [f32]) {
        for (gradient, capped) in gradient.iter_mut().zip(capped) {
            *gradient *= softcap.slope(*capped);
        }
    }
);

dispatch!(
    fn scale_bf16_by_slopes(softcap: Softcap, capped: &[f32], values: &mut [bf16]) {
        for (value, capped) in values.iter_mut().zip(capped) {
            let wide = f32::from_bits(u32::from(value.to_bits()) << 16);
            *value = round(wide * softcap.slope(*capped));
        }
    }
);

impl Softcap {
    pub fn apply(self, logits: &mut [f32]) {
        for_each_range(logits, |_, logits| cap_chunk(self.0, logits));
    }

    /// The derivative where the result is `capped`. It is 0 for a logit that a constraint has masked.
    #[inline(always)]
    pub fn slope(self, capped: f32) -> f32 {
        let tanh = capped * (1.0 / self.0);
        (1.0 - tanh * tanh).max(0.0)
    }

    /// Replaces a row of capped logits with the gradient of the uncapped ones, on the calling thread.
    /// `differentiate` replaces them with their own gradient.
    pub fn backward(self, row: &mut [f32], differentiate: impl FnOnce(&mut [f32])) {
        with_scratch(row.len(), |capped| {
            capped.copy_from_slice(row);
            differentiate(row);
            scale_by_slopes(self, capped, row);
        });
    }

    /// Multiplies each value by the slope at its logit.
    pub fn scale_by_slopes(self, capped: &[f32], values: &mut [bf16]) {
        for_each_range(values, |part, values| {
            scale_bf16_by_slopes(self, &capped[part], values);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_slopes_are_those_of_tanh() {
        let logits = [-1e4, -45.0, -1e-3, 0.0, 0.7, 12.0, 90.0, 1e30];
        let mut capped = logits;
        Softcap(30.0).apply(&mut capped);
        let mut slopes = capped;
        Softcap(30.0).backward(&mut slopes, |row| row.fill(1.0));

        for ((logit, capped), slope) in logits.into_iter().zip(capped).zip(slopes) {
            let tanh = (f64::from(logit) / 30.0).tanh();
            assert!((f64::from(capped) - 30.0 * tanh).abs() < 1e-5, "{logit}");
            assert!(
                (f64::from(slope) - (1.0 - tanh * tanh)).abs() < 1e-6,
                "{logit}"
            );
        }
        assert_eq!(Softcap(30.0).slope(f32::NEG_INFINITY), 0.0);
    }
}
