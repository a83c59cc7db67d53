//! The operands of AMX matmuls, as aligned tiles that are padded with zeros along K.

use std::ops::Range;

use half::bf16;

use super::registers::{DEPTH, SIDE, Tile};
use crate::{
    attention::lanes::{Lanes, dispatch_simd},
    bf16::round,
    dispatch,
    matmul::{
        FrozenMatrix, MatmulInput, Packed,
        packed::{Line, pair},
    },
    memory::resize_buffer,
    simd_level, thread_pool,
};

/// The minimum number of cache lines that one thread pool task converts.
const TASK_LINES: usize = 1024;

/// The prefetch distance in a LoRA factor. Decoding finds none of them in the cache.
const LINES_AHEAD: usize = 64;

/// The number of cache lines that hold `inner` inputs of 16 rows or columns, in whole tiles.
pub(in crate::matmul) fn lines_in_panel(inner: usize) -> usize {
    inner.div_ceil(DEPTH) * SIDE
}

/// The left operand x of a matmul, rounded to bf16 and laid out for AMX. Several matmuls with the
/// same input can share it.
#[derive(Debug, Default)]
pub struct TiledRows {
    rows: usize,
    inner: usize,
    /// For each group of 16 rows, its tiles in order of k.
    lines: Vec<Line>,
}

impl TiledRows {
    /// Replaces the contents with x, which has `inner` values in each row.
    ///
    /// # Panics
    /// When x doesn't consist of whole rows, or is already tiled.
    pub fn fill(&mut self, x: MatmulInput<'_>, inner: usize) {
        let rows = x.len().checked_div(inner).unwrap_or(0);
        assert_eq!(x.len(), rows * inner, "x has the wrong length");
        match x {
            MatmulInput::F32(x) => self.fill_strided(x, rows, inner, inner),
            MatmulInput::Bf16(x) => self.fill_groups(rows, inner, |group, tiles| {
                copy_rows(&x[group.start * inner..], group.len(), inner, tiles);
            }),
            MatmulInput::Tiles(_) => unreachable!("x is already tiled"),
        }
    }

    /// Does the same as [`Self::fill`] for rows that start `stride` floats apart.
    pub(super) fn fill_strided(&mut self, x: &[f32], rows: usize, inner: usize, stride: usize) {
        self.fill_groups(rows, inner, |group, tiles| {
            let x = &x[group.start * stride..];
            round_rows(x, group.len(), inner, stride, tiles);
        });
    }

    /// Calls `write` with each group of up to 16 rows, and its tiles. The lines after the last row keep
    /// whatever they held, because they only affect sums that nobody reads.
    fn fill_groups(
        &mut self,
        rows: usize,
        inner: usize,
        write: impl Fn(Range<usize>, &mut [Tile]) + Sync,
    ) {
        let group_lines = lines_in_panel(inner);
        self.rows = rows;
        self.inner = inner;
        resize_buffer(&mut self.lines, rows.div_ceil(SIDE) * group_lines);
        for_each_panel(&mut self.lines, group_lines, |group, tiles| {
            write(group * SIDE..rows.min((group + 1) * SIDE), tiles);
        });
    }

    pub(in crate::matmul) fn rows(&self) -> usize {
        self.rows
    }

    pub(in crate::matmul) fn inner(&self) -> usize {
        self.inner
    }

    /// The number of tiles along K.
    pub(super) fn steps(&self) -> usize {
        self.inner.div_ceil(DEPTH)
    }

    /// Returns some of the tiles along K, for the rows from `16 * group` on.
    pub(super) fn tiles(&self, group: usize, steps: Range<usize>) -> &[Tile] {
        &self.lines.as_chunks().0[group * self.steps()..][steps]
    }
}

/// Calls `f` in parallel with the index and the tiles of each run of `panel_lines` lines.
fn for_each_panel(lines: &mut [Line], panel_lines: usize, f: impl Fn(usize, &mut [Tile]) + Sync) {
    if lines.is_empty() {
        return;
    }
    let panels_in_task = TASK_LINES.div_ceil(panel_lines);
    thread_pool::for_each_chunk(lines, panels_in_task * panel_lines, |task, lines| {
        for (index, panel) in lines.chunks_exact_mut(panel_lines).enumerate() {
            f(task * panels_in_task + index, panel.as_chunks_mut().0);
        }
    });
}

/// Writes up to 16 rows of x to their tiles, and pads the last tile's lines with zeros. It finishes one
/// tile before the next, because scattered writes take about twice as long.
#[inline(always)]
fn write_rows<T: Copy + Default>(
    x: &[T],
    rows: usize,
    inner: usize,
    stride: usize,
    tiles: &mut [Tile],
    convert: fn(T) -> bf16,
) {
    let (whole, rest) = tiles.split_at_mut(inner / DEPTH);
    for (step, tile) in whole.iter_mut().enumerate() {
        for (row, line) in tile[..rows].iter_mut().enumerate() {
            write_line(&x[row * stride + step * DEPTH..][..DEPTH], line, convert);
        }
    }

    for tile in rest {
        for (row, line) in tile[..rows].iter_mut().enumerate() {
            let values = &x[row * stride..][whole.len() * DEPTH..inner];
            let mut padded = [T::default(); DEPTH];
            padded[..values.len()].copy_from_slice(values);
            write_line(&padded, line, convert);
        }
    }
}

#[inline(always)]
fn write_line<T: Copy>(values: &[T], line: &mut Line, convert: fn(T) -> bf16) {
    let mut rounded = [bf16::ZERO; DEPTH];
    for (rounded, value) in rounded.iter_mut().zip(values) {
        *rounded = convert(*value);
    }
    for (word, [even, odd]) in line.0.iter_mut().zip(rounded.as_chunks().0) {
        *word = pair(*even, *odd);
    }
}

dispatch!(
    fn round_rows(x: &[f32], rows: usize, inner: usize, stride: usize, tiles: &mut [Tile]) {
        write_rows(x, rows, inner, stride, tiles, round);
    }
);

dispatch!(
    fn copy_rows(x: &[bf16], rows: usize, inner: usize, tiles: &mut [Tile]) {
        write_rows(x, rows, inner, inner, tiles, |value| value);
    }
);

/// The right operand of a matmul. It is the sum of `parts` matrices in bf16.
#[derive(Clone, Copy)]
pub(super) struct Weights<'a> {
    /// The tiles, ordered by panel of 16 columns, then by part, and then by k.
    tiles: &'a [Tile],
    pub(super) parts: usize,
    steps: usize,
}

impl<'a> Weights<'a> {
    /// Views a matrix that was packed as [`WeightFormat::Amx`](crate::matmul::WeightFormat::Amx).
    pub(super) fn frozen(w: &'a FrozenMatrix) -> Self {
        Self {
            tiles: w.lines().as_chunks().0,
            parts: 1,
            steps: w.inner().div_ceil(DEPTH),
        }
    }

    /// Returns some of the tiles along K, for one part of a panel. A panel beyond the matrix has none.
    pub(super) fn tiles(&self, panel: usize, part: usize, steps: Range<usize>) -> &'a [Tile] {
        let first = (panel * self.parts + part) * self.steps;
        let tiles = self.tiles.get(first + steps.start..first + steps.end);
        tiles.unwrap_or_default()
    }
}

/// A LoRA factor as the sum of two bf16 matrices: its rounded values, and what rounding left over.
///
/// A weight of 0.02 is rounded to a multiple of 1.2e-4 in bf16, which would hide about a hundred
/// updates at a learning rate of 1e-6. With the remainder, the error is at most 1.2e-7. A factor is
/// so small that it is split for each matmul, and an adapter needs no second packed copy.
#[derive(Default)]
pub(super) struct SplitFactor {
    lines: Vec<Line>,
}

impl SplitFactor {
    pub(super) fn split(&mut self, factor: &Packed) -> Weights<'_> {
        let panel_lines = 2 * lines_in_panel(factor.inner());
        let panels = factor.columns().div_ceil(SIDE);
        resize_buffer(&mut self.lines, panels * panel_lines);
        for_each_panel(&mut self.lines, panel_lines, |panel, tiles| {
            split_panel(simd_level(), factor.panel(panel), tiles.as_flattened_mut());
        });
        Weights {
            tiles: self.lines.as_chunks().0,
            parts: 2,
            steps: factor.inner().div_ceil(DEPTH),
        }
    }
}

dispatch_simd! {
    /// Splits an f32 panel, which has a line for each k. The first half of `out` receives the
    /// rounded values, and the second half the remainders.
    fn split_panel(panel: &[Line], out: &mut [Line]) = split_panel_body
}

#[inline(always)]
fn split_panel_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    panel: &[Line],
    out: &mut [Line],
) {
    const ZEROS: &Line = &Line([0; SIDE]);
    let (rounded, remainders) = out.split_at_mut(out.len() / 2);
    for (index, (rounded, remainders)) in rounded.iter_mut().zip(remainders).enumerate() {
        for line in [2 * index, 2 * index + 1] {
            V::prefetch(panel.as_ptr().wrapping_add(line + LINES_AHEAD).cast());
        }
        let (even, even_remainder) = split(panel.get(2 * index).unwrap_or(ZEROS).load::<V>());
        let (odd, odd_remainder) = split(panel.get(2 * index + 1).unwrap_or(ZEROS).load::<V>());
        rounded.0 = even.bf16_pairs(odd);
        remainders.0 = even_remainder.bf16_pairs(odd_remainder);
    }
}

#[inline(always)]
fn split<V: Lanes>(weights: V) -> (V, V) {
    let rounded = weights.round_to_bf16();
    (rounded, weights.sub(rounded).round_to_bf16())
}
