//! The matmuls of attention over many query rows.
//!
//! Every operand is cut into panels of 64 columns. A block of 64 rows of a panel has 16 KiB, so it
//! stays in the L1 cache while all rows of the other operand are multiplied by it, and all strides
//! are constants. Each result is one chain of fused multiply-adds, whatever the blocking.

use std::ops::Range;

use super::{
    lanes::{LANES, Lanes, dispatch_simd},
    tile::{self, Factors, by_rows},
};
use crate::SimdLevel;

/// The number of columns in a panel, and the number of keys that are processed together.
pub(super) const SIDE: usize = 64;

/// The number of rows that one iteration of the innermost loop adds. Each iteration also prefetches.
const UNROLL: usize = 4;

/// A register tile prefetches one cache line in each iteration, which adds up to this many rows.
const PREFETCHED_ROWS: usize = LANES / UNROLL;

/// The prefetch distance for query rows, in tokens. One KV head's queries are too far apart in
/// memory for the hardware prefetcher.
pub(super) const TOKENS_AHEAD: usize = 2;

/// One row of a panel.
pub(super) type Row = [f32; SIDE];

/// A matrix in scratch memory, stored panel by panel. Columns beyond its width hold any value.
pub(super) struct Panels<'a> {
    data: &'a mut [Row],
    rows: usize,
    columns: usize,
}

impl<'a> Panels<'a> {
    /// The number of floats that a matrix of this shape takes.
    pub(super) fn floats(rows: usize, columns: usize) -> usize {
        rows * columns.next_multiple_of(SIDE)
    }

    /// Takes the matrix's memory from the start of `scratch`. Its values are unspecified.
    pub(super) fn take(scratch: &mut &'a mut [f32], rows: usize, columns: usize) -> Self {
        let (data, rest) = std::mem::take(scratch).split_at_mut(Self::floats(rows, columns));
        *scratch = rest;
        Self {
            data: data.as_chunks_mut().0,
            rows,
            columns,
        }
    }

    /// Sets the first `rows` rows to zero.
    pub(super) fn clear(&mut self, rows: usize) {
        for (index, _) in self.ranges() {
            self.panel_mut(index)[..rows].as_flattened_mut().fill(0.0);
        }
    }

    #[inline(always)]
    pub(super) fn panel(&self, index: usize) -> &[Row] {
        &self.data[index * self.rows..][..self.rows]
    }

    #[inline(always)]
    pub(super) fn panel_mut(&mut self, index: usize) -> &mut [Row] {
        &mut self.data[index * self.rows..][..self.rows]
    }

    /// Returns the index and the columns of each panel.
    #[inline(always)]
    pub(super) fn ranges(&self) -> impl Iterator<Item = (usize, Range<usize>)> + use<> {
        blocks(0..self.columns).enumerate()
    }

    /// Sets a row to `scale` times `values`.
    #[inline(always)]
    pub(super) fn set_row(&mut self, row: usize, values: &[f32], scale: f32) {
        for (index, values) in values.chunks(SIDE).enumerate() {
            for (to, value) in self.panel_mut(index)[row].iter_mut().zip(values) {
                *to = value * scale;
            }
        }
    }

    /// Calls `update` for each column, with the element of `to` and this row's value.
    #[inline(always)]
    pub(super) fn read_row(&self, row: usize, to: &mut [f32], update: impl Fn(&mut f32, f32)) {
        for (index, to) in to.chunks_mut(SIDE).enumerate() {
            for (to, value) in to.iter_mut().zip(&self.panel(index)[row]) {
                update(to, *value);
            }
        }
    }

    /// Computes the dot product of each of `rows` with `count` vectors. `transposed` has a row for
    /// each column of this matrix, and a column for each vector.
    pub(super) fn dot_products(
        &self,
        level: SimdLevel,
        rows: Range<usize>,
        transposed: &[Row],
        count: usize,
        out: &mut [Row],
    ) {
        for (index, columns) in self.ranges() {
            let product = Product {
                weights: Weights::Rows(&self.panel(index)[rows.clone()]),
                rows: &transposed[columns],
                columns: count,
            };
            multiply(level, &product, out, Output::after(index));
        }
    }

    /// Computes `weights · x[x_rows]` into `rows` of this matrix, which has the width of x.
    pub(super) fn weighted_sums(
        &mut self,
        level: SimdLevel,
        rows: Range<usize>,
        weights: Weights<'_>,
        x: &Panels<'_>,
        x_rows: Range<usize>,
        output: Output,
    ) {
        for (index, columns) in self.ranges() {
            let product = Product {
                weights,
                rows: &x.panel(index)[x_rows.clone()],
                columns: columns.len(),
            };
            let out = &mut self.panel_mut(index)[rows.clone()];
            multiply(level, &product, out, output);
        }
    }
}

/// Cuts a range into blocks of [`SIDE`], of which the last may be shorter.
#[inline(always)]
pub(super) fn blocks(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(SIDE).map(move |at| at..end.min(at + SIDE))
}

/// The left operand of a matmul.
#[derive(Clone, Copy)]
pub(super) enum Weights<'a> {
    /// Row r has the weights of result r.
    Rows(&'a [Row]),
    /// Column r has the weights of result r, so the operand is transposed.
    Columns(&'a [Row]),
}

/// What a matmul does with the previous contents of its output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Output {
    Overwrite,
    /// The chains of multiply-adds continue from the previous contents.
    Accumulate,
}

impl Output {
    /// The mode for a term of a sum that follows `terms` others.
    pub(super) fn after(terms: usize) -> Self {
        if terms == 0 {
            Self::Overwrite
        } else {
            Self::Accumulate
        }
    }
}

/// The product `weights · rows`, of which only the first `columns` columns are needed.
struct Product<'a> {
    weights: Weights<'a>,
    rows: &'a [Row],
    columns: usize,
}

dispatch_simd! {
    fn multiply(product: &Product<'_>, out: &mut [Row], output: Output) = multiply_body
}

#[inline(always)]
fn multiply_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    product: &Product<'_>,
    out: &mut [Row],
    output: Output,
) {
    let Product { rows, columns, .. } = *product;
    assert!(columns <= SIDE);
    match product.weights {
        Weights::Rows(weights) => {
            assert!(weights.len() == out.len() && rows.len() <= SIDE);
            let factors = Factors {
                at: weights.as_ptr().cast(),
                row: SIDE,
                step: 1,
            };
            // SAFETY: each result has a row of weights, with one for each of `rows`.
            unsafe { multiply_block::<V, M, C>(factors, rows, columns, out, output) };
        }
        Weights::Columns(weights) => {
            assert!(weights.len() == rows.len() && out.len() <= SIDE);
            for (index, block) in blocks(0..rows.len()).enumerate() {
                let factors = Factors {
                    at: weights[block.clone()].as_ptr().cast(),
                    row: 1,
                    step: SIDE,
                };
                let output = if index == 0 {
                    output
                } else {
                    Output::Accumulate
                };
                // SAFETY: each of the block's rows has a row of weights, with one for each result.
                unsafe { multiply_block::<V, M, C>(factors, &rows[block], columns, out, output) };
            }
        }
    }
}

/// Multiplies in register tiles of up to M results by C vectors.
///
/// # Safety
/// `factors` is valid for `out.len()` results by `rows.len()` rows, and `columns` is at most `SIDE`.
#[inline(always)]
unsafe fn multiply_block<V: Lanes, const M: usize, const C: usize>(
    factors: Factors,
    rows: &[Row],
    columns: usize,
    out: &mut [Row],
    output: Output,
) {
    let vectors = columns.div_ceil(LANES);
    let mut first = 0;
    while first < out.len() {
        // The last two tiles share their rows evenly, because a low tile can't hide the latency of
        // its multiply-adds.
        let left = out.len() - first;
        let height = if left > M && left < 2 * M {
            left.div_ceil(2)
        } else {
            left.min(M)
        };
        // The block that follows `rows` is multiplied next. Each tile prefetches a part of it.
        let upcoming = SIDE + first / M * PREFETCHED_ROWS % SIDE;
        let mut tile = RegisterTile {
            factors: Factors {
                at: factors.at.wrapping_add(first * factors.row),
                ..factors
            },
            rows,
            out: &mut out[first..first + height],
            output,
            upcoming: rows.as_ptr().wrapping_add(upcoming).cast(),
        };

        // SAFETY: the tile has R results that have factors, and the vectors end within a row.
        by_rows!(height, M, |R| unsafe {
            let mut vector = 0;
            while vector + C <= vectors {
                tile.multiply::<V, R, C>(vector);
                vector += C;
            }
            while C > 2 && vector + 2 <= vectors {
                tile.multiply::<V, R, 2>(vector);
                vector += 2;
            }
            while C > 1 && vector < vectors {
                tile.multiply::<V, R, 1>(vector);
                vector += 1;
            }
        });
        first += height;
    }
}

/// A few results of a matmul, which stay in registers while all of `rows` are added to them.
struct RegisterTile<'a> {
    factors: Factors,
    rows: &'a [Row],
    out: &'a mut [Row],
    output: Output,
    /// The start of the [`PREFETCHED_ROWS`] rows that this tile fetches into the L2 cache.
    upcoming: *const f32,
}

impl RegisterTile<'_> {
    /// Computes C vectors of R results, starting at vector number `vector` of each row.
    ///
    /// # Safety
    /// `out` has R rows, `factors` is valid for them, and the vectors end within a row.
    #[inline(always)]
    unsafe fn multiply<V: Lanes, const R: usize, const C: usize>(&mut self, vector: usize) {
        let (count, column) = (self.rows.len(), vector * LANES);
        let from = self.rows.as_ptr().cast::<f32>().wrapping_add(column);
        let to = self.out.as_mut_ptr().cast::<f32>().wrapping_add(column);
        // SAFETY: the contract keeps the tile inside `rows`, `out` and the factors.
        unsafe {
            let mut sums = match self.output {
                Output::Overwrite => [[V::splat(0.0); C]; R],
                Output::Accumulate => tile::load::<V, R, C>(to, SIDE),
            };
            let mut done = 0;
            while done + UNROLL <= count {
                if vector == 0 {
                    self.prefetch::<V, R>(done / UNROLL);
                }
                let (factors, from) = (self.factors.from(done), from.add(done * SIDE));
                tile::sum_rows(&mut sums, factors, from, SIDE, UNROLL, None);
                done += UNROLL;
            }
            if done < count {
                let (factors, from) = (self.factors.from(done), from.add(done * SIDE));
                tile::sum_rows(&mut sums, factors, from, SIDE, count - done, None);
            }
            tile::store(&sums, to, SIDE);
        }
    }

    /// Prefetches a few lines of the next tile's results and weights, and one of the upcoming rows.
    #[inline(always)]
    fn prefetch<V: Lanes, const R: usize>(&self, iteration: usize) {
        for line in [2 * iteration, 2 * iteration + 1] {
            let offset = R * SIDE + line * LANES;
            V::prefetch_to_l1(self.out.as_ptr().cast::<f32>().wrapping_add(offset));
            if self.factors.row == SIDE {
                V::prefetch_to_l1(self.factors.at.wrapping_add(offset));
            }
        }
        V::prefetch(self.upcoming.wrapping_add(iteration * LANES));
    }
}

/// Prefetches `len` floats from index `start` on, which may lie outside of `matrix`.
#[inline(always)]
pub(super) fn prefetch_floats<V: Lanes>(matrix: &[f32], start: usize, len: usize) {
    for at in (start..start + len).step_by(LANES) {
        V::prefetch(matrix.as_ptr().wrapping_add(at));
    }
}

/// Loads a vector from a row of a panel.
#[inline(always)]
pub(super) fn load<V: Lanes>(values: &[f32; LANES]) -> V {
    // SAFETY: the array has sixteen floats.
    unsafe { V::load(values.as_ptr()) }
}

/// Views the first `columns` floats of a row as vectors, rounded up to whole ones.
#[inline(always)]
pub(super) fn vectors(row: &mut Row, columns: usize) -> &mut [[f32; LANES]] {
    &mut row.as_chunks_mut().0[..columns.div_ceil(LANES)]
}
