//! Rounds worse than real hardware does, to show that tolerances leave room for a healthy GPU.
//!
//! Tensor cores truncate their terms instead of rounding them, approximate instructions are off in
//! their last bits, and cuBLASLt may split a sum into parts that it stores in the output's type.
//! `TINA_GPU_EMULATOR_ROUNDING=SEED` turns on errors that exceed these. An error depends only on
//! the seed and the value, so results stay reproducible and batch-invariant.

use std::sync::LazyLock;

use crate::driver::context::setting;

/// The largest relative error of a perturbed value. It is 128 units in the last place of an f32.
const RELATIVE_ERROR: f32 = 1.0 / 65_536.0;

static SEED: LazyLock<Option<usize>> = LazyLock::new(|| setting("TINA_GPU_EMULATOR_ROUNDING"));

pub(crate) fn is_perturbed() -> bool {
    SEED.is_some()
}

/// Returns `value` with a small relative error if rounding is perturbed, and else unchanged.
pub(crate) fn perturbed(value: f32) -> f32 {
    let Some(seed) = *SEED else { return value };
    // Hardware gets powers of two right, and kernels rely on that, as in exp2(0) = 1.
    if value.to_bits() << 9 == 0 {
        return value;
    }
    let mixed =
        (u64::from(value.to_bits()) ^ (seed as u64) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let between_minus_one_and_one = (mixed >> 40) as f32 / (1 << 23) as f32 - 1.0;
    value * (1.0 + RELATIVE_ERROR * between_minus_one_and_one)
}
