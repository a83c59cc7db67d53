//! Selects the rows that carry nearly all of a gradient, so that a backward pass can skip the rest.

use crate::{dispatch, math, thread_pool};

/// The number of rows in one task of the thread pool.
const TASK_ROWS: usize = 32;

/// Some rows of a matrix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowSelection {
    /// The indices of the selected rows, in ascending order.
    rows: Vec<usize>,
    /// The number of rows in the whole matrix.
    total: usize,
}

dispatch!(
    fn squared_norms(matrix: &[f32], width: usize, out: &mut [f32]) {
        for (out, row) in out.iter_mut().zip(matrix.chunks_exact(width)) {
            *out = math::dot(row, row);
        }
    }
);

impl RowSelection {
    /// Leaves out the smallest rows of a matrix, as many as together have at most the fraction
    /// `tolerance` of its squared Frobenius norm.
    pub fn from_matrix(matrix: &[f32], width: usize, tolerance: f32) -> Self {
        let mut norms = vec![0.0; matrix.len() / width];
        thread_pool::for_each_chunk(&mut norms, TASK_ROWS, |task, out| {
            squared_norms(&matrix[task * TASK_ROWS * width..], width, out);
        });
        Self::from_squared_norms(&norms, tolerance)
    }

    /// Does the same as [`Self::from_matrix`], given the squared norm of each row.
    pub fn from_squared_norms(norms: &[f32], tolerance: f32) -> Self {
        let total = norms.len();
        let mut rows: Vec<usize> = (0..total).collect();
        let sum: f64 = norms.iter().copied().map(f64::from).sum();
        // An infinite or NaN gradient must reach the optimizer, which then skips the step.
        if !sum.is_finite() {
            return Self { rows, total };
        }
        rows.sort_by(|a, b| norms[*b].total_cmp(&norms[*a]));
        let mut budget = f64::from(tolerance) * sum;
        while let Some(row) = rows.pop_if(|row| f64::from(norms[*row]) <= budget) {
            budget -= f64::from(norms[row]);
        }
        rows.sort_unstable();
        Self { rows, total }
    }

    /// Removes the other rows from a matrix, in place.
    pub fn retain<T: Clone>(&self, matrix: &mut Vec<T>) {
        let width = self.width(matrix);
        for (place, row) in self.rows.iter().enumerate() {
            if place < *row {
                let (before, rest) = matrix.split_at_mut(row * width);
                before[place * width..][..width].clone_from_slice(&rest[..width]);
            }
        }
        matrix.truncate(self.rows.len() * width);
    }

    /// Copies the selected rows of a matrix to `out`.
    pub fn gather(&self, matrix: &[f32], out: &mut Vec<f32>) {
        let width = self.width(matrix);
        let len = self.rows.len() * width;
        out.clear();
        out.reserve_exact(len);
        let unwritten = &mut out.spare_capacity_mut()[..len];
        thread_pool::for_each_chunk(unwritten, TASK_ROWS * width, |task, chunk| {
            let rows = &self.rows[task * TASK_ROWS..];
            for (to, row) in chunk.chunks_exact_mut(width).zip(rows) {
                to.write_copy_of_slice(&matrix[row * width..][..width]);
            }
        });
        // SAFETY: the tasks have written `width` floats for every selected row.
        unsafe { out.set_len(len) };
    }

    /// Adds each row of `selected` to the row of `matrix` that it stands for.
    pub fn scatter_add(&self, selected: &[f32], matrix: &mut [f32]) {
        let width = self.width(matrix);
        thread_pool::for_each_chunk(matrix, TASK_ROWS * width, |task, chunk| {
            let first = task * TASK_ROWS;
            let start = self.rows.partition_point(|row| *row < first);
            let end = self.rows.partition_point(|row| *row < first + TASK_ROWS);
            for place in start..end {
                let to = &mut chunk[(self.rows[place] - first) * width..][..width];
                math::add(&selected[place * width..][..width], to);
            }
        });
    }

    fn width<T>(&self, matrix: &[T]) -> usize {
        matrix.len() / self.total.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows have the squared norms 1, 64, 0, 25 and 10, which add up to 100.
    const MATRIX: [f32; 10] = [0.0, 1.0, 8.0, 0.0, 0.0, 0.0, 3.0, -4.0, 1.0, 3.0];

    #[test]
    fn the_smallest_rows_are_left_out_up_to_the_tolerance() {
        let rows = |tolerance| RowSelection::from_matrix(&MATRIX, 2, tolerance).rows;
        assert_eq!(rows(0.0), [0, 1, 3, 4]);
        assert_eq!(rows(0.105), [1, 3, 4]);
        assert_eq!(rows(0.115), [1, 3]);
        assert!(RowSelection::from_matrix(&[0.0; 4], 2, 0.1).rows.is_empty());
    }

    #[test]
    fn a_gradient_that_is_not_finite_keeps_all_rows() {
        for bad in [f32::NAN, f32::INFINITY] {
            assert_eq!(RowSelection::from_matrix(&[1.0, bad], 1, 0.1).rows, [0, 1]);
        }
    }

    #[test]
    fn selected_rows_return_to_their_places() {
        let selection = RowSelection::from_matrix(&MATRIX, 2, 0.2);
        let (mut gathered, mut retained) = (Vec::new(), MATRIX.to_vec());
        selection.gather(&MATRIX, &mut gathered);
        selection.retain(&mut retained);
        assert_eq!(gathered, [8.0, 0.0, 3.0, -4.0]);
        assert_eq!(retained, gathered);
        let mut sums = [1.0; 5];
        selection.scatter_add(&[2.0, 3.0], &mut sums);
        assert_eq!(sums, [1.0, 3.0, 1.0, 4.0, 1.0]);
    }

    #[test]
    fn gathering_and_scattering_restores_a_matrix_of_several_tasks() {
        let rows = 5 * TASK_ROWS + 3;
        // Every third row is zero, and so are all rows of the second task.
        let is_zero = |row: usize| row.is_multiple_of(3) || row / TASK_ROWS == 1;
        let entry = |at: usize| if is_zero(at / 2) { 0.0 } else { at as f32 };
        let matrix: Vec<f32> = (0..2 * rows).map(entry).collect();
        let selection = RowSelection::from_matrix(&matrix, 2, 0.0);
        let mut gathered = vec![f32::NAN; 7];
        selection.gather(&matrix, &mut gathered);
        assert!(gathered.iter().eq(matrix.iter().filter(|x| **x != 0.0)));
        let mut restored = vec![0.0; matrix.len()];
        selection.scatter_add(&gathered, &mut restored);
        assert_eq!(restored, matrix);
    }
}
