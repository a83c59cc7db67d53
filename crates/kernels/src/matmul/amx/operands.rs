//! The operands of AMX matmuls, as aligned tiles that are padded with zeros.

use std::ops::Range;

use half::bf16;

use super::registers::{DEPTH, SIDE, Tile};
use crate::{
    bf16::{round, widen},
    dispatch,
    matmul::{
        FrozenMatrix, MatmulInput, Packed,
        packed::{Line, pair},
    },
    memory::resize_buffer,
    thread_pool,
};

/// The minimum number of cache lines that one thread pool task converts.
const TASK_LINES: usize = 1024;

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
            MatmulInput::Bf16(x) => self.fill_rows(rows, inner, |row, tiles| {
                copy_row(&x[row * inner..][..inner], row % SIDE, tiles);
            }),
            MatmulInput::Tiles(_) => unreachable!("x is already tiled"),
        }
    }

    /// Does the same as [`Self::fill`] for rows that start `stride` floats apart.
    pub(super) fn fill_strided(&mut self, x: &[f32], rows: usize, inner: usize, stride: usize) {
        self.fill_rows(rows, inner, |row, tiles| {
            round_row(&x[row * stride..][..inner], row % SIDE, tiles);
        });
    }

    /// Calls `write` for each row, with the tiles that the row belongs to.
    fn fill_rows(&mut self, rows: usize, inner: usize, write: impl Fn(usize, &mut [Tile]) + Sync) {
        let group_lines = lines_in_panel(inner);
        self.rows = rows;
        self.inner = inner;
        resize_buffer(&mut self.lines, rows.div_ceil(SIDE) * group_lines);

        for_each_panel(&mut self.lines, group_lines, |group, tiles| {
            for row in group * SIDE..(group + 1) * SIDE {
                if row < rows {
                    write(row, tiles);
                } else {
                    for tile in tiles.iter_mut() {
                        tile[row % SIDE] = Line::default();
                    }
                }
            }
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

/// Writes `row` to line `line` of consecutive tiles, and pads the last one with zeros.
#[inline(always)]
fn write_row<T: Copy + Default>(
    row: &[T],
    line: usize,
    tiles: &mut [Tile],
    convert: fn(T) -> bf16,
) {
    let (whole, rest) = row.as_chunks::<DEPTH>();
    let mut last = [T::default(); DEPTH];
    last[..rest.len()].copy_from_slice(rest);
    for (values, tile) in whole.iter().chain([&last]).zip(tiles) {
        let mut rounded = [bf16::ZERO; DEPTH];
        for (rounded, value) in rounded.iter_mut().zip(values) {
            *rounded = convert(*value);
        }
        for (word, [even, odd]) in tile[line].0.iter_mut().zip(rounded.as_chunks().0) {
            *word = pair(*even, *odd);
        }
    }
}

dispatch!(
    fn round_row(row: &[f32], line: usize, tiles: &mut [Tile]) {
        write_row(row, line, tiles, round);
    }
);

dispatch!(
    fn copy_row(row: &[bf16], line: usize, tiles: &mut [Tile]) {
        write_row(row, line, tiles, |value| value);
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
            split_panel(factor.panel(panel), tiles.as_flattened_mut());
        });
        Weights {
            tiles: self.lines.as_chunks().0,
            parts: 2,
            steps: factor.inner().div_ceil(DEPTH),
        }
    }
}

dispatch!(
    /// Splits an f32 panel, which has a line for each k. The first half of `out` receives the
    /// rounded values, and the second half the remainders.
    fn split_panel(panel: &[Line], out: &mut [Line]) {
        let (rounded, remainders) = out.split_at_mut(out.len() / 2);
        for (index, (rounded, remainders)) in rounded.iter_mut().zip(remainders).enumerate() {
            let even = panel.get(2 * index).copied().unwrap_or_default();
            let odd = panel.get(2 * index + 1).copied().unwrap_or_default();
            for column in 0..SIDE {
                let (even, even_remainder) = split(f32::from_bits(even.0[column]));
                let (odd, odd_remainder) = split(f32::from_bits(odd.0[column]));
                rounded.0[column] = pair(even, odd);
                remainders.0[column] = pair(even_remainder, odd_remainder);
            }
        }
    }
);

#[inline(always)]
fn split(weight: f32) -> (bf16, bf16) {
    let rounded = round(weight);
    (rounded, round(weight - widen(rounded)))
}
