//! Divides loops that do little arithmetic per value, such as norms and copies, into equal tasks.

use std::ops::Range;

use crate::thread_pool::{self, Shared};

/// A loop over fewer values runs on one thread, because it takes no longer than starting the others.
const MIN_PARALLEL_VALUES: usize = 8 * 1024;
/// Smaller tasks would cost more to claim than to compute.
const MIN_TASK_VALUES: usize = 1024;
/// Larger tasks would let a slow core hold up the others.
const MAX_TASK_VALUES: usize = 16 * 1024;
/// Tasks that end on a multiple of this many values don't write to each other's cache lines.
const ALIGNMENT: usize = 64;

/// Returns how many of `rows` rows, with `width` values each, one task should take so that all
/// threads get the same number of tasks.
pub fn rows_per_task(rows: usize, width: usize) -> usize {
    // A loop inside a task runs on one thread anyway.
    if thread_pool::is_in_task() {
        return rows.max(1);
    }
    rows_per_task_on(thread_pool::threads(), rows, width)
}

fn rows_per_task_on(threads: usize, rows: usize, width: usize) -> usize {
    let values = rows * width;
    if values < MIN_PARALLEL_VALUES {
        return rows.max(1);
    }
    let tasks = values.div_ceil(MAX_TASK_VALUES).next_multiple_of(threads);
    rows.div_ceil(tasks.min(values / MIN_TASK_VALUES))
}

/// Does the same as [`rows_per_task`] for an elementwise loop over `len` values.
pub fn values_per_task(len: usize) -> usize {
    rows_per_task(len.div_ceil(ALIGNMENT), ALIGNMENT) * ALIGNMENT
}

/// Calls `f` in parallel with ranges of `values`, and the values in those ranges.
#[track_caller]
pub fn for_each_range<T: Send>(values: &mut [T], f: impl Fn(Range<usize>, &mut [T]) + Sync) {
    let size = values_per_task(values.len());
    thread_pool::for_each_chunk(values, size, |task, values| {
        f(task * size..task * size + values.len(), values);
    });
}

/// Calls `f` in parallel with blocks of rows, and with those rows of each of the `matrices`, which
/// all have `rows` rows. One loop can so do the work of several, and save their barriers.
///
/// # Panics
/// When the length of a matrix isn't a multiple of `rows`.
#[track_caller]
pub fn for_each_row_block(
    matrices: Vec<&mut [f32]>,
    rows: usize,
    f: impl Fn(Range<usize>, &mut [&mut [f32]]) + Sync,
) {
    if rows == 0 {
        return;
    }
    let mut shared = Vec::with_capacity(matrices.len());
    for matrix in matrices {
        assert!(matrix.len().is_multiple_of(rows), "a row is incomplete");
        shared.push((matrix.len() / rows, Shared::new(matrix)));
    }

    let size = rows_per_task(rows, shared.iter().map(|(width, _)| width).sum());
    thread_pool::for_each(rows.div_ceil(size), |task| {
        let block = task * size..rows.min((task + 1) * size);
        let mut parts = Vec::with_capacity(shared.len());
        for (width, matrix) in &shared {
            // SAFETY: each row belongs to one task.
            parts.push(unsafe { matrix.part(block.start * width, block.len() * width) });
        }
        f(block, &mut parts);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_get_equal_shares_unless_tasks_would_be_tiny() {
        assert_eq!(rows_per_task_on(16, 0, 576), 1);
        assert_eq!(rows_per_task_on(16, 8, 576), 8);
        assert_eq!(rows_per_task_on(2, 32, 576), 16);
        assert_eq!(rows_per_task_on(16, 32, 576), 2);
        assert_eq!(rows_per_task_on(64, 64, 192), 6);
        assert_eq!(rows_per_task_on(1, 4, 152_000), 1);
    }

    #[test]
    fn each_row_of_each_matrix_is_visited_once() {
        let rows = 101;
        let (mut wide, mut narrow) = (vec![0.0; rows * 500], vec![0.0; rows]);
        for_each_row_block(
            vec![&mut wide, &mut [], &mut narrow],
            rows,
            |block, parts| {
                for part in parts {
                    let width = part.len() / block.len();
                    for (at, value) in part.iter_mut().enumerate() {
                        *value += (block.start + at / width + 1) as f32;
                    }
                }
            },
        );
        for (matrix, width) in [(wide, 500), (narrow, 1)] {
            let expected = (0..rows * width).map(|at| (at / width + 1) as f32);
            assert!(matrix.into_iter().eq(expected));
        }
    }
}
