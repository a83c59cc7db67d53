//! The one loop of Gated DeltaNet: it updates a matrix with outer products, and multiplies vectors
//! with the result.
//!
//! The columns of such a matrix are independent. So it is stored as tiles of a few columns, each of
//! which stays in the L1 cache while it goes through all tokens.

use std::ops::Range;

use crate::attention::lanes::{LANES, Lanes};

/// A pass over some tokens that keeps a matrix up to date.
pub(super) trait Sweep {
    /// Runs the pass for the columns of one tile. Implementations must be
    /// `#[inline(always)]`.
    fn run<V: Lanes, const N: usize>(&mut self, rows: Range<usize>, tile: Tile<'_, N>);
}

/// Runs `sweep` on each tile of a matrix with `width` columns, which is a multiple of 16. Only SIMD
/// levels with C > 1 have enough registers for four vectors of columns.
#[inline(always)]
pub(super) fn for_each_tile<V: Lanes, const C: usize>(
    sweep: &mut impl Sweep,
    rows: Range<usize>,
    matrix: &mut [f32],
    width: usize,
) {
    let height = matrix.len() / width;
    let mut first = 0;
    while first < width {
        let rest = &mut matrix[first * height..];
        first += match (width - first) / LANES {
            4.. if C > 1 => run_tile::<V, 4>(sweep, rows.clone(), rest, first, height),
            2.. => run_tile::<V, 2>(sweep, rows.clone(), rest, first, height),
            _ => run_tile::<V, 1>(sweep, rows.clone(), rest, first, height),
        };
    }
}

/// Runs `sweep` on the tile at the start of `floats`, and returns its number of columns.
#[inline(always)]
fn run_tile<V: Lanes, const N: usize>(
    sweep: &mut impl Sweep,
    rows: Range<usize>,
    floats: &mut [f32],
    first: usize,
    height: usize,
) -> usize {
    let (vectors, _) = floats.as_chunks_mut::<LANES>();
    let tile = Tile {
        first,
        rows: &mut vectors.as_chunks_mut::<N>().0[..height],
    };
    V::outline(
        #[inline(always)]
        || sweep.run::<V, N>(rows, tile),
    );
    N * LANES
}

/// `16 * N` columns of a matrix.
pub(super) struct Tile<'a, const N: usize> {
    /// The index of the first column.
    first: usize,
    rows: &'a mut [[[f32; LANES]; N]],
}

/// An outer product, as the whole left vector and a tile's part of the right one.
pub(super) type Outer<'a, V, const N: usize> = (&'a [f32], [V; N]);

impl<const N: usize> Tile<'_, N> {
    /// Returns `factor` times the tile's part of a row vector, which is padded with zeros.
    #[inline(always)]
    pub(super) fn load<V: Lanes>(&self, vector: &[f32], factor: f32) -> [V; N] {
        let mut padded = [[0.0; LANES]; N];
        let part = match vector.get(self.first..self.first + N * LANES) {
            Some(part) => part,
            None => {
                let rest = &vector[self.first..];
                padded.as_flattened_mut()[..rest.len()].copy_from_slice(rest);
                padded.as_flattened()
            }
        };
        let mut values = [V::splat(factor); N];
        for (value, floats) in values.iter_mut().zip(part.as_chunks::<LANES>().0) {
            // SAFETY: the array holds sixteen floats.
            *value = unsafe { V::load(floats.as_ptr()) }.mul(*value);
        }
        values
    }

    /// Writes the tile's part of a row vector.
    #[inline(always)]
    pub(super) fn store<V: Lanes>(&self, values: [V; N], vector: &mut [f32]) {
        let part = &mut vector[self.first..][..N * LANES];
        for (value, floats) in values.iter().zip(part.as_chunks_mut::<LANES>().0) {
            // SAFETY: the array holds sixteen floats.
            unsafe { value.store(floats.as_mut_ptr()) };
        }
    }

    /// Sets the matrix M to `decay * M` plus the `products`, and returns Mᵀx for each x of `vectors`.
    /// Without products, M is only read.
    #[inline(always)]
    pub(super) fn update<V: Lanes, const R: usize, const Z: usize>(
        &mut self,
        decay: f32,
        products: [Outer<'_, V, N>; R],
        vectors: [&[f32]; Z],
    ) -> [[V; N]; Z] {
        let height = self.rows.len();
        assert!(products.iter().all(|(left, _)| left.len() == height));
        assert!(vectors.iter().all(|vector| vector.len() == height));
        let (decay, zero) = (V::splat(decay), V::splat(0.0));
        let mut sums = [[zero; N]; Z];
        for (i, row) in self.rows.iter_mut().enumerate() {
            let mut values = [zero; N];
            for (value, floats) in values.iter_mut().zip(&*row) {
                // SAFETY: the array holds sixteen floats.
                *value = unsafe { V::load(floats.as_ptr()) };
                if R > 0 {
                    *value = value.mul(decay);
                }
            }
            for (left, right) in &products {
                // SAFETY: the vector has one float for each row, as asserted above.
                let left = V::splat(unsafe { *left.get_unchecked(i) });
                for (value, right) in values.iter_mut().zip(right) {
                    *value = left.fma(*right, *value);
                }
            }
            for (vector, sums) in vectors.iter().zip(&mut sums) {
                // SAFETY: the vector has one float for each row, as asserted above.
                let x = V::splat(unsafe { *vector.get_unchecked(i) });
                for (sum, value) in sums.iter_mut().zip(&values) {
                    *sum = x.fma(*value, *sum);
                }
            }
            if R > 0 {
                for (value, floats) in values.iter().zip(row) {
                    // SAFETY: the array holds sixteen floats.
                    unsafe { value.store(floats.as_mut_ptr()) };
                }
            }
        }
        sums
    }
}

/// Multiplies each value with `factor`.
#[inline(always)]
pub(super) fn scaled<V: Lanes, const N: usize>(mut values: [V; N], factor: f32) -> [V; N] {
    for value in &mut values {
        *value = value.mul(V::splat(factor));
    }
    values
}
