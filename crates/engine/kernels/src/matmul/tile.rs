//! Computes a part of a matmul in register tiles, and chooses the kernel for each tile.
//!
//! A tile of the output, a few rows by a few panels of 16 columns, stays in registers while k runs
//! from 0 to K in order. Tile and block sizes change which outputs are computed together, but never
//! the order in which one output is summed.

use std::{mem::MaybeUninit, ops::Range};

use super::{
    Epilogue,
    activations::RowBlock,
    amx, int8, kernel,
    quantised::{Width, block_lines},
};
use crate::{SimdLevel, blocks::BLOCK, math::LANES};

/// The maximum number of rows of x in a block, chosen so that they fit into the L2 cache.
pub(super) const BLOCK_ROWS: usize = 96;
/// The K dimension is processed in slices, and each slice covers `BLOCK_BYTES` bytes of a row of x.
/// Partial sums are stored between slices. A block's slice of x then stays in the L2 cache while it is
/// multiplied by all panels of a [`Rectangle`].
const BLOCK_BYTES: usize = 2048;
/// The maximum width of a [`Rectangle`], in panels of 16 columns.
pub(super) const MAX_PANELS: usize = 12;
/// The maximum number of cache lines that a tile prefetches for each step along K.
pub(super) const MAX_LINES: usize = 3;
/// A distance of one page, at whose end the hardware's prefetcher would stop.
const OWN_LINES_AHEAD: usize = 64;
/// The widths of register tiles, in panels and in descending order.
pub(super) const WIDTHS: [usize; 4] = [6, 3, 2, 1];

/// The arithmetic that a matmul uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// x and w are f32, with one fused multiply-add for each k.
    F32,
    /// x and w are bf16, with one dot-product instruction per two elements of K.
    Dot,
    /// x and w are block-quantized integers.
    Blocks(Width),
    /// x and w are bf16, and [`amx`] multiplies them instead of this module. w has the layout of
    /// `Dot`, padded to whole tiles.
    Amx,
}

impl Kind {
    /// The size of an element of x in bytes, not counting the scales of quantized x.
    fn size(self) -> usize {
        if self == Self::F32 { 4 } else { 2 }
    }

    /// The length of a slice of K.
    pub(super) fn slice(self) -> usize {
        BLOCK_BYTES / self.size()
    }

    /// The number of cache lines that hold the first `k` rows of a panel.
    pub(super) fn lines(self, k: usize) -> usize {
        match self {
            Self::F32 => k,
            Self::Dot => k.div_ceil(2),
            Self::Amx => amx::lines_in_panel(k),
            Self::Blocks(bits) => k.div_ceil(BLOCK) * block_lines(bits),
        }
    }

    /// The number of floats that hold the first `k` rows of a panel.
    fn panel(self, k: usize) -> usize {
        self.lines(k) * LANES
    }
}

/// The operands and the output of one matmul.
pub(super) struct Job<'a> {
    pub(super) level: SimdLevel,
    pub(super) kind: Kind,
    /// The input x. Depending on `kind`, it is a `[rows, inner]` matrix of f32 or bf16, or
    /// quantized [`RowBlock`]s ordered by tile.
    pub(super) x: *const u8,
    /// The packed weights, in groups of 64 bytes, one panel after the other.
    pub(super) w: *const f32,
    pub(super) rows: usize,
    /// The number of rows in a tile, from [`height`].
    pub(super) height: usize,
    pub(super) inner: usize,
    pub(super) columns: usize,
    /// The output matrix, with shape `[rows, columns]`.
    pub(super) out: *mut f32,
    pub(super) finish: Finish<'a>,
}

/// The scale and the epilogue, which are applied in this order: `s · sum + bias + lora_hidden · B +
/// add`.
#[derive(Clone, Copy)]
pub(super) struct Finish<'a> {
    pub(super) scale: f32,
    pub(super) epilogue: Epilogue<'a>,
}

// SAFETY: tasks read x and w and write disjoint parts of out (see `tasks::run`).
unsafe impl Sync for Job<'_> {}

impl Job<'_> {
    pub(super) fn panels(&self) -> usize {
        self.columns.div_ceil(LANES)
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.panels() * self.kind.panel(self.inner) * size_of::<f32>()
    }
}

/// The arguments of a microkernel: one register tile and one slice of K.
#[derive(Clone, Copy)]
pub(super) struct Tile<'a> {
    /// `x` points to the tile's first input row, at the start of the current slice of K. The next
    /// field is the row stride in bytes, or for quantized x the stride between blocks.
    pub(super) x: *const u8,
    pub(super) x_stride: usize,
    /// `w` points to the tile's first panel (16 columns) of weights, at the start of the current
    /// slice of K. The next field is the stride between panels, in floats.
    pub(super) w: *const f32,
    pub(super) w_stride: usize,
    /// `fetch` is the address at which prefetching starts, and `fetch_lines` is the number of cache
    /// lines to prefetch for each step along K, or for each quantization block.
    pub(super) fetch: *const f32,
    pub(super) fetch_lines: usize,
    /// The length of the slice of K.
    pub(super) k: usize,
    /// The tile's top left corner in out, and the row stride in floats.
    pub(super) out: *mut f32,
    pub(super) out_stride: usize,
    /// The buffer for partial sums between slices of K, and its row stride in floats.
    pub(super) partial: *mut f32,
    pub(super) partial_stride: usize,
    /// Whether this is the first slice of K.
    pub(super) first: bool,
    /// Whether this is the last slice of K.
    pub(super) last: bool,
    /// The tile's position in the output matrix: its first row, its first column, and the number of
    /// columns from there to the right edge.
    pub(super) row: usize,
    pub(super) column: usize,
    pub(super) columns: usize,
    pub(super) finish: Finish<'a>,
}

/// Returns the height of the register tiles for a matmul with `rows` rows. The last tile may be
/// shorter. Rows are divided about evenly, because a short tile has too few accumulators to hide
/// the multiply-add latency. With more than 49 rows the result is always the maximum height, which
/// divides [`BLOCK_ROWS`].
pub(super) fn height(level: SimdLevel, kind: Kind, rows: usize) -> usize {
    let full = kernel::rows(level, kind);
    // The wide kernel exists only at the full height, and gains more than a short last tile loses.
    if is_avx512_without_vnni(level, kind) && rows >= min_wide_rows(kind) {
        return full;
    }
    rows.div_ceil(rows.div_ceil(full))
}

/// Integer matmuls with AVX-512 but without VNNI use wide tiles from this many rows on. With fewer
/// rows, loading the weights dominates. The 16-bit kernel hides more of that by its prefetches.
fn min_wide_rows(kind: Kind) -> usize {
    if kind == Kind::Blocks(Width::Sixteen) {
        16
    } else {
        24
    }
}

/// Whether this is an integer matmul with AVX-512, on a processor without VNNI.
fn is_avx512_without_vnni(level: SimdLevel, kind: Kind) -> bool {
    matches!(kind, Kind::Blocks(_)) && level >= SimdLevel::Avx512 && !int8::is_supported(level)
}

/// Returns the width, in panels of 16 columns, of the next register tile if `left` panels remain to
/// be computed.
pub(super) fn width(job: &Job<'_>, left: usize) -> usize {
    let (level, kind) = (job.level, job.kind);
    if job.rows < min_wide_rows(kind) && is_avx512_without_vnni(level, kind) {
        return 1;
    }
    // Split four remaining panels as 2 + 2 instead of 3 + 1, because a tile that is one panel wide
    // does little arithmetic per load.
    let left = if left == 4 { 2 } else { left };
    WIDTHS
        .into_iter()
        .find(|width| *width <= left && kernel::select(level, kind, job.height, *width).is_some())
        .unwrap_or(1)
}

/// The buffer for a task's partial sums between slices of K.
#[repr(C, align(64))]
struct PartialSums([f32; BLOCK_ROWS * MAX_PANELS * LANES]);

/// A part of the output that one task computes.
pub(super) struct Rectangle {
    /// The block of rows that `rows` lie in. Its tiles share the prefetching of the next weights.
    pub(super) block: Range<usize>,
    pub(super) rows: Range<usize>,
    pub(super) panels: Range<usize>,
}

impl Rectangle {
    /// Multiplies the rows by the panels, tile by tile.
    ///
    /// # Safety
    /// The rectangle lies inside the job, whose pointers are valid, and no other thread uses these
    /// outputs. It has at most [`BLOCK_ROWS`] rows and [`MAX_PANELS`] panels, and starts at the first row
    /// of a tile.
    pub(super) unsafe fn compute(&self, job: &Job<'_>) {
        let mut room = MaybeUninit::<PartialSums>::uninit();
        let room = room.as_mut_ptr().cast::<f32>();
        for start in (0..job.inner).step_by(job.kind.slice()) {
            let mut panel = self.panels.start;
            while panel < self.panels.end {
                let slice = KSlice {
                    rectangle: self,
                    panel,
                    width: width(job, self.panels.end - panel),
                    k: start..job.inner.min(start + job.kind.slice()),
                };
                let before = (panel - self.panels.start) * LANES * self.rows.len();
                // SAFETY: the slice lies inside the job, and the buffer fits the whole rectangle.
                unsafe { slice.compute(job, room.add(before)) };
                panel += slice.width;
            }
        }
    }
}

/// A range of the K dimension in a few weight panels (16 columns each), and the input rows that are
/// multiplied by those weights.
struct KSlice<'a> {
    rectangle: &'a Rectangle,
    panel: usize,
    width: usize,
    k: Range<usize>,
}

impl KSlice<'_> {
    /// Returns what a tile prefetches: an offset in w, and the number of cache lines for each step
    /// along K. The tiles share the weights that are multiplied next, so that the first tile to use
    /// them doesn't stall.
    fn prefetch(&self, job: &Job<'_>, tile: usize, tiles: usize) -> (usize, usize) {
        let (width, panel) = (self.width, job.kind.panel(job.inner));
        if job.panels() == 1 && job.kind == Kind::F32 {
            // Nothing precedes the only panel of a LoRA factor, so it prefetches its own lines.
            return ((self.k.start + OWN_LINES_AHEAD) * LANES, 1);
        }
        if self.k.len() < job.inner {
            return self.prefetch_next_slice(job, tile, tiles);
        }

        let share = (width * panel / LANES).div_ceil(tiles);
        let lines = match job.kind {
            // With a single tile, an integer kernel of one panel prefetches on its own.
            Kind::Blocks(_) if width == 1 && tiles == 1 => 0,
            Kind::Blocks(_) => share.div_ceil(job.inner.div_ceil(BLOCK)),
            _ if self.rectangle.block.len() >= 4 => width.div_ceil(tiles).min(MAX_LINES),
            // With few rows, relying on the hardware prefetcher is faster.
            _ => 0,
        };
        ((self.panel + width) * panel + tile * share * LANES, lines)
    }

    /// Does the same as [`Self::prefetch`] if K has several slices. The next slice is a separate
    /// range in each panel, so each tile prefetches a part of one panel.
    fn prefetch_next_slice(&self, job: &Job<'_>, tile: usize, tiles: usize) -> (usize, usize) {
        let parts = tiles / self.width;
        if tiles < 2 || tile >= parts * self.width || !matches!(job.kind, Kind::Blocks(_)) {
            return (0, 0);
        }

        let panels = &self.rectangle.panels;
        let (first_panel, k) = if self.panel + self.width < panels.end {
            (self.panel + self.width, self.k.start)
        } else if self.k.end < job.inner {
            (panels.start, self.k.end)
        } else {
            (panels.end, 0)
        };
        let share = job
            .kind
            .lines(job.kind.slice().min(job.inner - k))
            .div_ceil(parts);
        let panel = (first_panel + tile % self.width) * job.kind.panel(job.inner);
        let offset = panel + job.kind.panel(k) + tile / self.width * share * LANES;
        (offset, share.div_ceil(self.k.len().div_ceil(BLOCK)))
    }

    /// # Safety
    /// The slice must lie inside the job, whose pointers must be valid. No other thread may use
    /// these outputs, and `partial` must fit their partial sums.
    unsafe fn compute(&self, job: &Job<'_>, partial: *mut f32) {
        let (width, Rectangle { block, rows, .. }) = (self.width, self.rectangle);
        let tiles = block.len().div_ceil(job.height);
        let first_tile = (rows.start - block.start) / job.height;
        let panel = job.kind.panel(job.inner);
        // SAFETY: the panels and this slice of K lie inside w.
        let w = unsafe { job.w.add(self.panel * panel + job.kind.panel(self.k.start)) };
        let full_kernel = kernel::select(job.level, job.kind, job.height, width);
        for (tile, row) in (first_tile..).zip(rows.clone().step_by(job.height)) {
            let height = job.height.min(rows.end - row);
            let (x, x_stride) = match job.kind {
                Kind::Blocks(_) => {
                    let block = size_of::<RowBlock>();
                    let before = row * job.inner.div_ceil(BLOCK) + self.k.start / BLOCK * height;
                    (before * block, height * block)
                }
                kind => (
                    (row * job.inner + self.k.start) * kind.size(),
                    job.inner * kind.size(),
                ),
            };
            let column = self.panel * LANES;
            let (fetch, fetch_lines) = self.prefetch(job, tile, tiles);
            // SAFETY: the rows, the panels and this slice of K lie inside x, w and out, `partial` fits
            // the partial sums, and the processor supports `job.level`.
            unsafe {
                let tile = Tile {
                    x: job.x.add(x),
                    x_stride,
                    w,
                    w_stride: panel,
                    fetch: job.w.wrapping_add(fetch),
                    fetch_lines,
                    k: self.k.len(),
                    out: job.out.add(row * job.columns + column),
                    out_stride: job.columns,
                    partial: partial.add((row - rows.start) * width * LANES),
                    partial_stride: width * LANES,
                    first: self.k.start == 0,
                    last: self.k.end == job.inner,
                    row,
                    column,
                    columns: job.columns - column,
                    finish: job.finish,
                };
                let kernel = if height == job.height {
                    full_kernel
                } else {
                    kernel::select(job.level, job.kind, height, width)
                };
                match kernel {
                    Some(kernel) => kernel(&tile),
                    None => panel_by_panel(job, &tile, height, width),
                }
            }
        }
    }
}

/// Computes a tile that has no kernel of its own shape, such as the last rows of an integer matmul.
///
/// # Safety
/// As [`KSlice::compute`].
unsafe fn panel_by_panel(job: &Job<'_>, tile: &Tile<'_>, height: usize, width: usize) {
    let Some(kernel) = kernel::select(job.level, job.kind, height, 1) else {
        unreachable!("no kernel for a tile of {height} rows");
    };
    // The panels share the tile's prefetching, without which the next weights would arrive late.
    let fetch_lines = tile.fetch_lines.div_ceil(width);
    let fetched_floats = fetch_lines * tile.k.div_ceil(BLOCK) * LANES;
    for panel in 0..width {
        let offset = panel * LANES;
        // SAFETY: each panel lies inside the tile.
        unsafe {
            kernel(&Tile {
                w: tile.w.add(panel * tile.w_stride),
                fetch: tile.fetch.wrapping_add(panel * fetched_floats),
                fetch_lines,
                out: tile.out.add(offset),
                partial: tile.partial.add(offset),
                column: tile.column + offset,
                columns: tile.columns - offset,
                ..*tile
            });
        }
    }
}
