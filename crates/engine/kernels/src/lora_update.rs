//! Expands a LoRA update to a full matrix, and compares it with the change in stored weights.

use super::{dispatch, math::dot, thread_pool};

/// The rows of a task reuse each tile of A while it is in the cache.
const TASK_ROWS: usize = 16;
/// The sums of this many columns stay in registers.
const TILE: usize = 64;
/// Dot products of this length are precise enough in f32, and are then added in f64.
const DOT_LENGTH: usize = 1024;

/// Computes `out += scale · b a`. The shapes are out `[outer, inner]`, a `[rank, inner]` and b
/// `[outer, rank]`. The update is summed before it is added, because it may be far smaller than `out`.
pub fn add_update(out: &mut [f32], a: &[f32], b: &[f32], rank: usize, scale: f32) {
    let inner = a.len() / rank;
    thread_pool::for_each_chunk(out, TASK_ROWS * inner, |task, rows| {
        add_to_rows(rows, a, &b[task * TASK_ROWS * rank..], rank, scale);
    });
}

dispatch!(
    fn add_to_rows(rows: &mut [f32], a: &[f32], b: &[f32], rank: usize, scale: f32) {
        let inner = a.len() / rank;
        let mut tile = vec![[0f32; TILE]; rank];
        for first in (0..inner).step_by(TILE) {
            let width = TILE.min(inner - first);
            for (packed, a) in tile.iter_mut().zip(a.chunks_exact(inner)) {
                packed[..width].copy_from_slice(&a[first..][..width]);
            }

            for (row, b) in rows.chunks_exact_mut(inner).zip(b.chunks_exact(rank)) {
                let mut sums = [0f32; TILE];
                for (a, b) in tile.iter().zip(b) {
                    for column in 0..TILE {
                        sums[column] += b * a[column];
                    }
                }
                for (out, sum) in row[first..][..width].iter_mut().zip(&sums) {
                    *out += scale * sum;
                }
            }
        }
    }
);

/// The dot products of an update and its rounding error, `stored - base - update`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ErrorSums {
    pub update_squared: f64,
    pub error_squared: f64,
    pub error_dot_update: f64,
}

dispatch!(
    /// Adds weights to `sums`, on the calling thread. The slices must have the same length.
    pub fn add_errors(sums: &mut ErrorSums, base: &[f32], update: &[f32], stored: &[f32]) {
        let mut buffer = [0f32; DOT_LENGTH];
        for (index, update) in update.chunks(DOT_LENGTH).enumerate() {
            let base = &base[index * DOT_LENGTH..][..update.len()];
            let stored = &stored[index * DOT_LENGTH..][..update.len()];
            let error = &mut buffer[..update.len()];
            for at in 0..update.len() {
                error[at] = stored[at] - base[at] - update[at];
            }

            sums.update_squared += f64::from(dot(update, update));
            sums.error_squared += f64::from(dot(error, error));
            sums.error_dot_update += f64::from(dot(error, update));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_update_covers_partial_tiles_and_tasks() {
        let (outer, inner, rank) = (TASK_ROWS + 3, TILE + 5, 3);
        let a: Vec<f32> = (0..rank * inner).map(|at| at as f32).collect();
        let b: Vec<f32> = (0..outer * rank).map(|at| 7.0 - at as f32).collect();
        let mut out = vec![1.0; outer * inner];
        add_update(&mut out, &a, &b, rank, 0.5);

        for (at, found) in out.iter().enumerate() {
            let terms = (0..rank).map(|k| b[at / inner * rank + k] * a[k * inner + at % inner]);
            assert_eq!(*found, 1.0 + 0.5 * terms.sum::<f32>());
        }
    }
}
