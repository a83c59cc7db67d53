//! Seeded stochastic rounding of weights.
//!
//! A value between two representable neighbours is rounded up with a probability equal to its
//! relative distance from the lower one. The result is unbiased, so a change that is much smaller
//! than the spacing survives on average, whereas rounding to nearest removes it.

use super::{blocks::BLOCK, dispatch, scatter::mix, thread_pool};

/// The number of values that one task rounds.
const TASK: usize = 1024 * BLOCK;
const EXPONENT_MASK: u32 = 0x7f80_0000;
const MAX_Q8_LEVEL: f32 = 127.0;

/// The set of values that a storage type can represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grid {
    Bf16,
    F16,
    /// Each block of [`BLOCK`] values has multiples of one f16 scale, of which the largest is ±127.
    Q8_0,
}

/// Rounds each value stochastically to `grid`, so that converting it to that type is exact. Values
/// beyond the type's range stay beyond it.
///
/// A value's random number depends only on `seed` and its index, not on the number of threads.
pub fn round_stochastically(values: &mut [f32], grid: Grid, seed: u64) {
    let key = mix(seed);
    thread_pool::for_each_chunk(values, TASK, |task, values| {
        round_chunk(values, grid, key.wrapping_add((task * TASK) as u64));
    });
}

dispatch!(
    fn round_chunk(values: &mut [f32], grid: Grid, key: u64) {
        match grid {
            Grid::Bf16 => round_each(values, bf16_spacing, key),
            Grid::F16 => round_each(values, f16_spacing, key),
            Grid::Q8_0 => {
                for (index, block) in values.chunks_mut(BLOCK).enumerate() {
                    round_block(block, key.wrapping_add((index * BLOCK) as u64));
                }
            }
        }
    }
);

#[inline(always)]
fn round_each(values: &mut [f32], spacing: impl Fn(f32) -> f32, key: u64) {
    for (index, value) in values.iter_mut().enumerate() {
        *value = round_to_multiple(*value, spacing(*value), key.wrapping_add(index as u64));
    }
}

/// The largest value of a block defines its scale, so that value is rounded by rounding the scale.
#[inline(always)]
fn round_block(block: &mut [f32], key: u64) {
    let largest = block.iter().fold(0f32, |most, value| most.max(value.abs()));
    let exact_scale = largest / MAX_Q8_LEVEL;
    let scale = round_to_multiple(exact_scale, f16_spacing(exact_scale), mix(key));
    if scale == 0.0 {
        block.fill(0.0);
        return;
    }

    let limit = scale * MAX_Q8_LEVEL;
    for (index, value) in block.iter_mut().enumerate() {
        let rounded = round_to_multiple(*value, scale, key.wrapping_add(index as u64));
        *value = if value.abs() >= largest.min(limit) {
            limit.copysign(*value)
        } else {
            rounded
        };
    }
}

#[inline(always)]
fn round_to_multiple(value: f32, spacing: f32, key: u64) -> f32 {
    let uniform = (mix(key) >> 40) as i32 as f32 / (1 << 24) as f32;
    let position = value / spacing;
    let below = position.floor();
    if uniform < position - below {
        (below + 1.0) * spacing
    } else {
        below * spacing
    }
}

#[inline(always)]
fn bf16_spacing(value: f32) -> f32 {
    leading_power_of_two(value).max(f32::MIN_POSITIVE) / 128.0
}

/// Values below 2^-14 are subnormal in f16, and evenly spaced.
#[inline(always)]
fn f16_spacing(value: f32) -> f32 {
    leading_power_of_two(value).max(1.0 / 16384.0) / 1024.0
}

#[inline(always)]
fn leading_power_of_two(value: f32) -> f32 {
    f32::from_bits(value.to_bits() & EXPONENT_MASK)
}

#[cfg(test)]
mod tests {
    use half::{bf16, f16};

    use super::*;

    fn rounded(values: &[f32], grid: Grid, seed: u64) -> Vec<f32> {
        let mut values = values.to_vec();
        round_stochastically(&mut values, grid, seed);
        values
    }

    /// Checks a type, given all of its positive values in ascending order.
    fn check_neighbours(grid: Grid, positive: &[f32]) {
        for sign in [1.0, -1.0] {
            let exact: Vec<f32> = positive.iter().map(|value| sign * value).collect();
            assert_eq!(rounded(&exact, grid, 1), exact);

            let between = exact
                .windows(2)
                .map(|pair| pair[0] + (pair[1] - pair[0]) / 8.0);
            let found = rounded(&between.collect::<Vec<_>>(), grid, 1);
            let mut moved = 0.0;
            for (value, pair) in found.iter().zip(exact.windows(2)) {
                assert!(pair.contains(value), "{value} {pair:?}");
                moved += f64::from(*value == pair[1]);
            }
            assert!((moved / found.len() as f64 - 0.125).abs() < 0.01);
        }
    }

    #[test]
    fn every_float_is_rounded_to_a_neighbour_in_proportion_to_its_distance() {
        let all = (0..=bf16::MAX.to_bits()).map(|bits| bf16::from_bits(bits).to_f32());
        check_neighbours(Grid::Bf16, &all.collect::<Vec<_>>());
        let all = (0..=f16::MAX.to_bits()).map(|bits| f16::from_bits(bits).to_f32());
        check_neighbours(Grid::F16, &all.collect::<Vec<_>>());
    }

    #[test]
    fn every_value_of_a_block_is_unbiased() {
        let exact: Vec<f32> = (0..BLOCK).map(|at| 7.0 * at as f32 - 127.0).collect();
        assert_eq!(rounded(&exact, Grid::Q8_0, 1), exact);
        assert_eq!(rounded(&[0.0; BLOCK], Grid::Q8_0, 1), [0.0; BLOCK]);

        let repeats = 20_000;
        for change in [-0.02, 0.02] {
            let block: Vec<f32> = exact.iter().map(|value| value + change).collect();
            let found = rounded(&block.repeat(repeats), Grid::Q8_0, 1);
            for (at, value) in block.iter().enumerate() {
                let errors = found.chunks(BLOCK).map(|found| found[at] - value);
                let bias = errors.sum::<f32>() / repeats as f32;
                assert!(bias.abs() < 0.005, "{value}: {bias}");
            }
        }
    }

    #[test]
    fn the_result_depends_on_the_seed_and_not_on_the_tasks() {
        let values: Vec<f32> = (0..3 * TASK).map(|at| (at as f32).sin()).collect();
        for grid in [Grid::Bf16, Grid::F16, Grid::Q8_0] {
            let mut in_one_task = values.clone();
            round_chunk(&mut in_one_task, grid, mix(1));
            assert!(rounded(&values, grid, 1) == in_one_task);
            assert!(rounded(&values, grid, 2) != in_one_task);
        }
    }
}
