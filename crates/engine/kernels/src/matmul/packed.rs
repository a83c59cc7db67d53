//! Matrices that are packed once for the kernels, in panels of 16 columns.
//!
//! A panel is a sequence of cache lines in order of k. In f32 a line holds one k for the panel's
//! columns. In bf16 it holds two, interleaved as dot-product instructions require. `quantised`
//! describes the quantized layout. Columns beyond N, and the last line or block of K, are padded
//! with zeros.

use std::ops::Deref;

use half::bf16;

use super::{
    quantised::{self, Width},
    tile::Kind,
};
use crate::{
    attention::lanes::{Lanes, dispatch_simd},
    bf16::round,
    blocks::{BLOCK, Blocks},
    math::LANES,
    memory::{ZeroBytes, resize_buffer},
    simd_level, thread_pool,
};

/// One cache line of a packed matrix.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(64))]
pub(super) struct Line(pub(super) [u32; LANES]);

// SAFETY: the type consists of integers, for which all-zero bytes are a valid value.
unsafe impl ZeroBytes for Line {}

impl Line {
    #[inline(always)]
    pub(super) fn floats(&self) -> &[f32; LANES] {
        // SAFETY: both arrays have the same layout, and any bits are a valid f32.
        unsafe { &*self.0.as_ptr().cast() }
    }

    #[inline(always)]
    pub(super) fn floats_mut(&mut self) -> &mut [f32; LANES] {
        // SAFETY: both arrays have the same layout, and any bits are valid for both.
        unsafe { &mut *self.0.as_mut_ptr().cast() }
    }

    /// Loads the words as a vector of f32.
    #[inline(always)]
    pub(super) fn load<V: Lanes>(&self) -> V {
        // SAFETY: the array has sixteen floats.
        unsafe { V::load(self.floats().as_ptr()) }
    }
}

/// Unpacked weights: 32 rows by the 16 columns of a panel.
pub(super) type Tile = [[f32; LANES]; BLOCK];

/// Unpacked weights: 16 rows by the 16 columns of a panel.
pub(super) type HalfTile = [[f32; LANES]; LANES];

/// How the weights of a frozen matrix are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightFormat {
    /// Weights and activations are f32.
    F32,
    /// Weights and activations are rounded to bf16, and accumulated in f32. This needs a processor
    /// with bf16 dot products (see [`fastest_format`](super::fastest_format)).
    Bf16,
    /// Weights are block-quantized integers. They keep their stored bit width, or get 14 bits if
    /// they were floats. Activations are quantized to at least as many bits, and sums over a block
    /// are exact.
    Blocks,
    /// Weights and activations are both quantized to 8 bits in blocks (W8A8), and sums over a block
    /// are exact.
    Int8,
    /// Weights and activations are rounded to bf16 and multiplied by a
    /// [`MatrixUnit`](super::MatrixUnit), which accumulates in f32.
    Amx,
}

impl From<WeightFormat> for Kind {
    fn from(format: WeightFormat) -> Self {
        match format {
            WeightFormat::F32 => Self::F32,
            WeightFormat::Bf16 => Self::Dot,
            WeightFormat::Blocks => Self::Blocks(Width::Sixteen),
            WeightFormat::Int8 => Self::Blocks(Width::Byte),
            WeightFormat::Amx => Self::Amx,
        }
    }
}

/// A frozen weight matrix of `inner` rows (K) and `columns` (N), packed for
/// [`matmul`](super::matmul()).
#[derive(Debug)]
pub struct FrozenMatrix {
    kind: Kind,
    inner: usize,
    columns: usize,
    lines: Vec<Line>,
}

/// The matrix whose weights are packed.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// A row-major `[inner, columns]` matrix.
    Direct(&'a [f32]),
    /// A row-major `[columns, inner]` matrix.
    Transposed(&'a [f32]),
}

impl FrozenMatrix {
    /// Packs the transpose of a row-major `[columns, inner]` matrix. The matmul then computes `x ·
    /// wᵀ`, as in the forward pass of a linear layer. Weights are rounded to the nearest value of
    /// the format, with ties to even.
    pub fn transposed(w: &[f32], columns: usize, inner: usize, format: WeightFormat) -> Self {
        assert_eq!(w.len(), columns * inner, "the matrix has the wrong length");
        Self::pack(Source::Transposed(w), inner, columns, format.into())
    }

    /// Packs a row-major `[inner, columns]` matrix. The matmul then computes `x · w`, which is the
    /// gradient of a linear layer's input. Weights are rounded as in [`FrozenMatrix::transposed`].
    pub fn direct(w: &[f32], inner: usize, columns: usize, format: WeightFormat) -> Self {
        assert_eq!(w.len(), columns * inner, "the matrix has the wrong length");
        Self::pack(Source::Direct(w), inner, columns, format.into())
    }

    /// Packs the transpose of a quantized `[columns, inner]` matrix. The matmul then computes `x ·
    /// wᵀ`.
    pub fn from_blocks(w: &Blocks) -> Self {
        Self {
            kind: Kind::Blocks(w.bits.into()),
            inner: w.inner,
            columns: w.rows,
            lines: quantised::pack(w),
        }
    }

    /// Packs the transpose of this matrix and stores it in `room`. If `room` already holds a
    /// matrix, its memory is reused.
    ///
    /// In f32 and bf16 the result is bit-identical to packing the original weights. Quantized
    /// weights are requantized, because the blocks then run along the other dimension.
    pub fn transpose<'a>(&self, room: &'a mut Option<Self>) -> &'a Self {
        let mut lines = room.take().map(|before| before.lines).unwrap_or_default();
        let (inner, columns, kind) = (self.columns, self.inner, self.transposed_kind());
        resize_buffer(&mut lines, lines_of(kind, inner, columns));
        let task_lines = TRANSPOSED_PANELS * kind.lines(inner);
        thread_pool::for_each_chunk(&mut lines, task_lines, |task, lines| {
            transpose_panels(simd_level(), self, task * TRANSPOSED_PANELS, lines);
        });
        room.insert(Self {
            kind,
            inner,
            columns,
            lines,
        })
    }

    fn transposed_kind(&self) -> Kind {
        match self.kind {
            Kind::Blocks(Width::Four | Width::Eight) => Kind::Blocks(Width::Sixteen),
            kind => kind,
        }
    }

    fn pack(source: Source<'_>, inner: usize, columns: usize, kind: Kind) -> Self {
        let mut lines = Vec::new();
        resize_buffer(&mut lines, lines_of(kind, inner, columns));
        thread_pool::for_each_chunk(&mut lines, kind.lines(inner), |panel, lines| {
            pack_panel(simd_level(), source, inner, columns, kind, panel, lines);
        });
        Self {
            kind,
            inner,
            columns,
            lines,
        }
    }

    /// K, the length of a row of x.
    pub fn inner(&self) -> usize {
        self.inner
    }

    /// N, the length of an output row.
    pub fn columns(&self) -> usize {
        self.columns
    }

    /// Unpacks column `n` into `out`, which must hold `inner` values. The column corresponds to row
    /// `n` of the matrix that was given to [`FrozenMatrix::transposed`].
    pub fn column(&self, n: usize, out: &mut [f32]) {
        let lane = n % LANES;
        let lines = self.panel(n / LANES);
        match self.kind {
            Kind::F32 => {
                for (out, line) in out.iter_mut().zip(lines) {
                    *out = f32::from_bits(line.0[lane]);
                }
            }
            Kind::Dot | Kind::Amx => {
                for (out, line) in out.chunks_mut(2).zip(lines) {
                    out.copy_from_slice(&widen_pair(line.0[lane])[..out.len()]);
                }
            }
            Kind::Blocks(bits) => {
                for (out, block) in out
                    .chunks_mut(BLOCK)
                    .zip(lines.chunks(quantised::block_lines(bits)))
                {
                    quantised::column(bits, block, lane, out);
                }
            }
        }
    }

    /// The memory that the matrix takes, in bytes.
    pub fn bytes(&self) -> usize {
        size_of_val(&*self.lines)
    }

    /// The memory that [`FrozenMatrix::transpose`] takes, in bytes.
    pub fn bytes_of_transpose(&self) -> usize {
        lines_of(self.transposed_kind(), self.columns, self.inner) * size_of::<Line>()
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    pub(super) fn groups(&self) -> *const f32 {
        self.lines.as_ptr().cast()
    }

    pub(super) fn lines(&self) -> &[Line] {
        &self.lines
    }

    /// Returns the packed data of one panel (16 columns), or an empty slice if the index is past
    /// the last panel.
    pub(super) fn panel(&self, panel: usize) -> &[Line] {
        let size = self.kind.lines(self.inner);
        let lines = self.lines.get(panel * size..(panel + 1) * size);
        lines.unwrap_or_default()
    }

    /// Reads 16 rows of a panel, starting at row `16 * part`. Rows beyond the matrix are left as
    /// zeros.
    #[inline(always)]
    fn read(&self, panel: usize, part: usize, out: &mut HalfTile) {
        let lines = self.panel(panel);
        match self.kind {
            Kind::F32 => {
                for (row, line) in out.iter_mut().zip(lines.iter().skip(part * LANES)) {
                    *row = line.0.map(f32::from_bits);
                }
            }
            Kind::Dot | Kind::Amx => {
                let lines = lines.iter().skip(part * LANES / 2);
                for (rows, line) in out.as_chunks_mut::<2>().0.iter_mut().zip(lines) {
                    for (lane, pair) in line.0.into_iter().enumerate() {
                        [rows[0][lane], rows[1][lane]] = widen_pair(pair);
                    }
                }
            }
            Kind::Blocks(bits) => {
                if let Some(block) = lines.chunks(quantised::block_lines(bits)).nth(part / 2) {
                    quantised::read_half(bits, block, part % 2, out);
                }
            }
        }
    }
}

/// The number of cache lines in a packed matrix.
fn lines_of(kind: Kind, inner: usize, columns: usize) -> usize {
    columns.div_ceil(LANES) * kind.lines(inner)
}

/// Joins two bf16 values into a word. The first is in the lower half.
#[inline(always)]
pub(super) fn pair(first: bf16, second: bf16) -> u32 {
    u32::from(first.to_bits()) | u32::from(second.to_bits()) << 16
}

/// Converts the two values of a [`pair`] to f32.
#[inline(always)]
pub(super) fn widen_pair(pair: u32) -> [f32; 2] {
    [pair << 16, pair & 0xffff_0000].map(f32::from_bits)
}

/// Packs 32 rows of a panel, or as many as `lines` has room for.
#[inline(always)]
fn write<V: Lanes>(kind: Kind, tile: &Tile, lines: &mut [Line]) {
    match kind {
        Kind::F32 => {
            for (line, row) in lines.iter_mut().zip(tile) {
                line.0 = row.map(f32::to_bits);
            }
        }
        Kind::Dot | Kind::Amx => {
            for (line, [first, second]) in lines.iter_mut().zip(tile.as_chunks::<2>().0) {
                for ((word, first), second) in line.0.iter_mut().zip(first).zip(second) {
                    *word = pair(round(*first), round(*second));
                }
            }
        }
        Kind::Blocks(Width::Byte) => quantised::round_block_to_bytes::<V>(tile, lines),
        Kind::Blocks(_) => quantised::round_block::<V>(tile, lines),
    }
}

dispatch_simd!(
    fn pack_panel(
        source: Source<'_>,
        inner: usize,
        columns: usize,
        kind: Kind,
        panel: usize,
        lines: &mut [Line],
    ) = pack_panel_body
);

#[inline(always)]
fn pack_panel_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    source: Source<'_>,
    inner: usize,
    columns: usize,
    kind: Kind,
    panel: usize,
    lines: &mut [Line],
) {
    let columns_here = panel * LANES..columns.min((panel + 1) * LANES);
    for (block, lines) in lines.chunks_mut(kind.lines(BLOCK)).enumerate() {
        let mut tile = [[0f32; LANES]; BLOCK];
        let ks = block * BLOCK..inner.min((block + 1) * BLOCK);
        match source {
            Source::Direct(w) => {
                for (row, k) in tile.iter_mut().zip(ks) {
                    let w = &w[k * columns..][columns_here.clone()];
                    // A copy of constant length is one instruction instead of a call.
                    match w.first_chunk() {
                        Some(whole) => *row = *whole,
                        None => row[..w.len()].copy_from_slice(w),
                    }
                }
            }
            Source::Transposed(w) => {
                for (lane, column) in columns_here.clone().enumerate() {
                    for (row, w) in tile.iter_mut().zip(&w[column * inner..][ks.clone()]) {
                        row[lane] = *w;
                    }
                }
            }
        }
        write::<V>(kind, &tile, lines);
    }
}

/// A task transposes this many panels together, because their weights are adjacent in the source.
const TRANSPOSED_PANELS: usize = 4;

dispatch_simd!(
    /// Writes up to [`TRANSPOSED_PANELS`] panels of the transpose of `source` to `lines`.
    fn transpose_panels(source: &FrozenMatrix, first_panel: usize, lines: &mut [Line]) = transpose_panels_body
);

#[inline(always)]
fn transpose_panels_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    source: &FrozenMatrix,
    first_panel: usize,
    lines: &mut [Line],
) {
    let kind = source.transposed_kind();
    let (panel_lines, block_lines) = (kind.lines(source.columns), kind.lines(BLOCK));
    let first_line = source.kind.lines(first_panel * LANES);
    for block in 0..source.columns.div_ceil(BLOCK) {
        // The source's panels are too far apart for the hardware's prefetcher.
        for next in [2 * block + 2, 2 * block + 3] {
            let next = source.panel(next).iter().skip(first_line);
            for line in next.take(source.kind.lines(TRANSPOSED_PANELS * LANES)) {
                V::prefetch(line.floats().as_ptr());
            }
        }

        for (panel, lines) in (first_panel..).zip(lines.chunks_mut(panel_lines)) {
            // The source's columns run along K here, so each of its panels fills half of the tile.
            let mut tile = [[0f32; LANES]; BLOCK];
            for (half, rows) in tile.as_chunks_mut::<LANES>().0.iter_mut().enumerate() {
                let mut read = [[0f32; LANES]; LANES];
                source.read(2 * block + half, panel, &mut read);
                let read = std::array::from_fn(|row| read[row].as_ptr());
                // SAFETY: both half tiles have 16 rows of 16 floats.
                unsafe { V::transpose(&read, rows.as_flattened_mut().as_mut_ptr()) };
            }
            let end = panel_lines.min((block + 1) * block_lines);
            write::<V>(kind, &tile, &mut lines[block * block_lines..end]);
        }
    }
}

/// A matrix in f32, such as a factor of LoRA.
#[derive(Debug)]
pub struct Packed(FrozenMatrix);

impl Packed {
    pub fn transposed(w: &[f32], columns: usize, inner: usize) -> Self {
        Self(FrozenMatrix::transposed(
            w,
            columns,
            inner,
            WeightFormat::F32,
        ))
    }

    pub fn direct(w: &[f32], inner: usize, columns: usize) -> Self {
        Self(FrozenMatrix::direct(w, inner, columns, WeightFormat::F32))
    }
}

impl Deref for Packed {
    type Target = FrozenMatrix;

    fn deref(&self) -> &FrozenMatrix {
        &self.0
    }
}
