//! Measures how much of an adapter's update is left in rounded weights.

use candle_core::Tensor;

use crate::{
    kernels::lora_update::{ErrorSums, add_errors},
    merged::Merged,
};
use tina_model_files::{
    ModelConfig, Result,
    tensors::{in_f32, with_slices},
};

/// `kept` may differ from 1 by this much.
const MAX_BIAS: f64 = 0.1;
/// Rounding errors are independent and mostly cancel in a matmul, whereas a trained update adds up,
/// so noise many times its size is harmless. bench/results/ablations.md has the measurements behind
/// this limit.
const MAX_NOISE: f64 = 50.0;
/// Matrices are compared in slices of rows, because an embedding in f32 can take gigabytes.
const SLICE_ROWS: usize = 256;

/// Compares the change from the base weights to the stored ones with the adapter's update.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Retention {
    /// The projection of the change onto the update, as a fraction of the update.
    pub kept: f64,
    /// The norm of the rounding error, as a multiple of the update's norm.
    pub noise: f64,
}

impl Retention {
    /// Whether the stored weights can be expected to behave like the trained model.
    pub fn is_faithful(&self) -> bool {
        (self.kept - 1.0).abs() <= MAX_BIAS && self.noise <= MAX_NOISE
    }

    /// Measures the matrices that `load_stored` returns. Those without an adapter count too, because
    /// they may have been rounded. Returns `None` if the update is zero.
    pub(crate) fn measure(
        config: &ModelConfig,
        merged: &Merged<'_>,
        load_stored: impl Fn(&str, &[usize]) -> Result<Tensor>,
    ) -> Result<Option<Self>> {
        let mut sums = ErrorSums::default();
        for (name, shape) in config.tensors() {
            let [outer, inner] = shape[..] else {
                continue;
            };
            let base = merged.base().load(&name, &shape)?;
            let stored = load_stored(&name, &shape)?;

            for first in (0..outer).step_by(SLICE_ROWS) {
                let rows = SLICE_ROWS.min(outer - first);
                let base = in_f32(&base.narrow(0, first, rows)?)?;
                let stored = in_f32(&stored.narrow(0, first, rows)?)?;
                let mut update = vec![0.0; rows * inner];
                merged.add_update(&name, first, &mut update)?;
                with_slices(&[&base, &stored], |s| {
                    add_errors(&mut sums, s[0], &update, s[1])
                })?;
            }
        }

        if sums.update_squared == 0.0 {
            return Ok(None);
        }
        Ok(Some(Self {
            kept: 1.0 + sums.error_dot_update / sums.update_squared,
            noise: (sums.error_squared / sums.update_squared).sqrt(),
        }))
    }
}
