//! The gradient of a LoRA factor, `out += s · uᵀ · x`, summed over the rows of a pass.

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;
use std::{cell::RefCell, ops::Range};

use crate::{SimdLevel, math::LANES, simd_level, thread_pool};

const TILE_RANKS: usize = 8;
/// The number of groups of 16 columns in one register tile.
const TILE_GROUPS: usize = 3;
/// The prefetch distance, in rows of x.
#[cfg(target_arch = "x86_64")]
const AHEAD: usize = 8;
/// The number of output columns that one thread pool task computes, which equals the width of a
/// register tile.
const TASK: usize = TILE_GROUPS * LANES;

/// `out += scale · uᵀ · x`, with u `[rows, rank]`, x `[rows, n]` and out `[rank, n]`, all row-major.
#[derive(Debug)]
pub struct LoraGradient<'a> {
    pub u: &'a [f32],
    pub rank: usize,
    pub x: &'a [f32],
    pub scale: f32,
    pub out: &'a mut [f32],
}

/// Computes one [`LoraGradient`].
///
/// Each output is summed over the rows in order, then scaled and added, however many threads there are.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn lora_gradient(u: &[f32], rank: usize, x: &[f32], scale: f32, out: &mut [f32]) {
    lora_gradient_at(simd_level(), u, rank, x, scale, out);
}

/// Runs [`lora_gradient`] at the given SIMD level, and panics if the processor doesn't support it.
pub fn lora_gradient_at(
    level: SimdLevel,
    u: &[f32],
    rank: usize,
    x: &[f32],
    scale: f32,
    out: &mut [f32],
) {
    compute(
        level,
        &mut [LoraGradient {
            u,
            rank,
            x,
            scale,
            out,
        }],
    );
}

/// Does the same as [`lora_gradient`] for several gradients, such as those of A and B, in one
/// parallel loop.
pub fn lora_gradients(gradients: &mut [LoraGradient<'_>]) {
    compute(simd_level(), gradients);
}

fn compute(level: SimdLevel, gradients: &mut [LoraGradient<'_>]) {
    level.assert_supported();
    let wholes: Vec<_> = gradients.iter_mut().map(LoraGradient::as_tile).collect();
    let strips: usize = wholes.iter().map(|(_, all)| all.n.div_ceil(TASK)).sum();
    // Tasks that share columns each copy them, so the ranks are only split to keep the threads busy.
    let splits_ranks = strips < 2 * thread_pool::threads();

    let mut tasks = Vec::with_capacity(2 * strips);
    for (x, whole) in wholes.iter().filter(|(_, whole)| whole.rows > 0) {
        let ranks = if splits_ranks { TILE_RANKS } else { whole.rank };
        for column in (0..whole.n).step_by(TASK) {
            for rank in (0..whole.rank).step_by(ranks) {
                tasks.push(Task {
                    x,
                    whole,
                    columns: column..whole.n.min(column + TASK),
                    ranks: rank..whole.rank.min(rank + ranks),
                });
            }
        }
    }
    // SAFETY: the tasks lie inside their gradients, whose outputs are borrowed, and don't overlap.
    thread_pool::for_each(tasks.len(), |task| unsafe { tasks[task].run(level) });
}

impl<'a> LoraGradient<'a> {
    /// Returns x, and a tile that starts at the top left corner of the gradient.
    fn as_tile(&mut self) -> (&'a [f32], GradientTile) {
        let rank = self.rank;
        let rows = self.u.len().checked_div(rank).unwrap_or(0);
        let n = self.out.len().checked_div(rank).unwrap_or(0);
        assert!(
            self.u.len() == rows * rank && self.x.len() == rows * n && self.out.len() == rank * n,
            "lora_gradient: a slice has the wrong length"
        );
        let whole = GradientTile {
            u: self.u.as_ptr(),
            x: std::ptr::null(),
            out: self.out.as_mut_ptr(),
            rows,
            rank,
            n,
            scale: self.scale,
            columns: 0,
        };
        (self.x, whole)
    }
}

/// Some rank indices by up to [`TASK`] columns of one gradient.
struct Task<'a> {
    x: &'a [f32],
    whole: &'a GradientTile,
    columns: Range<usize>,
    ranks: Range<usize>,
}

impl Task<'_> {
    /// # Safety
    /// The ranks and columns lie inside the gradient, no other thread uses these outputs, and the
    /// processor supports `level`.
    unsafe fn run(&self, level: SimdLevel) {
        let whole = self.whole;
        STRIP.with_borrow_mut(|strip| {
            copy_columns(self.x, whole.n, self.columns.clone(), strip);
            for r in self.ranks.clone().step_by(TILE_RANKS) {
                // SAFETY: the tile lies inside u, the strip and out.
                unsafe {
                    let part = GradientTile {
                        u: whole.u.add(r),
                        x: strip.as_ptr().cast(),
                        out: whole.out.add(r * whole.n + self.columns.start),
                        columns: self.columns.len(),
                        ..*whole
                    };
                    part.run(level, TILE_RANKS.min(self.ranks.end - r));
                }
            }
        });
    }
}

/// One row of the columns of x that a task reads.
#[derive(Clone, Copy)]
#[repr(C, align(64))]
struct StripRow([f32; TASK]);

thread_local! {
    static STRIP: RefCell<Vec<StripRow>> = const { RefCell::new(Vec::new()) };
}

/// Copies up to [`TASK`] columns of x, `[rows, n]`, to `strip`. Every tile of a task reads them, and
/// in x they are so far apart that they would evict each other from the cache.
fn copy_columns(x: &[f32], n: usize, columns: Range<usize>, strip: &mut Vec<StripRow>) {
    strip.resize(x.len() / n, StripRow([0.0; TASK]));
    for (row, to) in x.chunks_exact(n).zip(strip) {
        let from = &row[columns.clone()];
        #[cfg(target_arch = "x86_64")]
        fetch(from.as_ptr().wrapping_add(AHEAD * n));
        // A copy of constant length needs no function call.
        match from.first_chunk() {
            Some(whole) => to.0 = *whole,
            None => to.0[..from.len()].copy_from_slice(from),
        }
    }
}

/// A tile of a LoRA factor's gradient, covering some rank indices and some columns. The pointers
/// address the tile's first rank index in u, its first column in x, and its top left corner in out.
#[derive(Clone, Copy)]
struct GradientTile {
    u: *const f32,
    /// This points into a task's copy of x, whose rows are [`TASK`] floats apart.
    x: *const f32,
    out: *mut f32,
    rows: usize,
    rank: usize,
    n: usize,
    scale: f32,
    /// The number of columns, up to [`TASK`].
    columns: usize,
}

// SAFETY: tasks read u and x and write disjoint parts of out.
unsafe impl Sync for GradientTile {}

impl GradientTile {
    /// # Safety
    /// A tile of `ranks` rows must lie inside u, x and out, and the processor must support `level`.
    unsafe fn run(&self, level: SimdLevel, ranks: usize) {
        #[cfg(not(target_arch = "x86_64"))]
        let _ = level;
        #[cfg(target_arch = "x86_64")]
        if level >= SimdLevel::Avx512 {
            let kernel: unsafe fn(&Self) = match ranks {
                1 => avx512::<1>,
                2 => avx512::<2>,
                3 => avx512::<3>,
                4 => avx512::<4>,
                5 => avx512::<5>,
                6 => avx512::<6>,
                7 => avx512::<7>,
                _ => avx512::<8>,
            };
            // SAFETY: the processor has AVX-512 at this level, and the tile lies inside u, x and
            // out.
            return unsafe { kernel(self) };
        } else if level == SimdLevel::Avx2 {
            // SAFETY: the processor has AVX2 and FMA at this level, and the tile lies inside u, x
            // and out.
            return unsafe { avx2(self, ranks) };
        }
        // SAFETY: the tile lies inside u, x and out.
        unsafe { plain(self, ranks) }
    }
}

/// Computes a gradient tile with AVX2, in subtiles of up to four rows (LoRA rank indices) by 24
/// columns. Leftover columns use plain loops.
///
/// # Safety
/// As [`GradientTile::run`].
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
unsafe fn avx2(part: &GradientTile, ranks: usize) {
    const RANKS: usize = 4;
    const COLUMNS: usize = 24;
    for r in (0..ranks).step_by(RANKS) {
        for c in (0..part.columns).step_by(COLUMNS) {
            // SAFETY: r and c are inside the tile, and each subtile is clipped to the remaining
            // ranks and columns.
            unsafe {
                let tile = GradientTile {
                    u: part.u.add(r),
                    x: part.x.add(c),
                    out: part.out.add(r * part.n + c),
                    columns: COLUMNS.min(part.columns - c),
                    ..*part
                };
                match (ranks - r, tile.columns) {
                    (RANKS.., COLUMNS) => avx2_tile::<RANKS>(&tile),
                    (3, COLUMNS) => avx2_tile::<3>(&tile),
                    (2, COLUMNS) => avx2_tile::<2>(&tile),
                    (left, _) => plain(&tile, left.min(RANKS)),
                }
            }
        }
    }
}

/// Prefetches the columns that this task reads from one row of x. The rows are too far apart in
/// memory for the hardware prefetcher.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn fetch(row: *const f32) {
    // The columns may start in the middle of a cache line, and then reach into one more.
    for line in 0..=TASK / LANES {
        // SAFETY: prefetching reads nothing, so any address is allowed.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(row.wrapping_add(line * LANES).cast()) };
    }
}

/// Computes `R` rows (LoRA rank indices) by 24 columns of the gradient, using three registers per
/// row.
///
/// # Safety
/// The processor has AVX2 and FMA, and the tile has 24 columns inside u, x and out.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
unsafe fn avx2_tile<const R: usize>(part: &GradientTile) {
    let mut sums = [[_mm256_setzero_ps(); 3]; R];
    // SAFETY: the tile has R ranks and 24 columns inside u, x and out.
    unsafe {
        for row in 0..part.rows {
            let from = part.x.add(row * TASK);
            let x: [__m256; 3] = std::array::from_fn(|g| _mm256_loadu_ps(from.add(8 * g)));
            for r in 0..R {
                let u = _mm256_set1_ps(*part.u.add(row * part.rank + r));
                for g in 0..3 {
                    sums[r][g] = _mm256_fmadd_ps(u, x[g], sums[r][g]);
                }
            }
        }
        let scale = _mm256_set1_ps(part.scale);
        for r in 0..R {
            for g in 0..3 {
                let at = part.out.add(r * part.n + 8 * g);
                _mm256_storeu_ps(at, _mm256_fmadd_ps(scale, sums[r][g], _mm256_loadu_ps(at)));
            }
        }
    }
}

/// Computes the gradient one row (LoRA rank index) at a time, in loops that the compiler can
/// vectorize.
///
/// # Safety
/// As [`GradientTile::run`].
#[inline(always)]
unsafe fn plain(part: &GradientTile, ranks: usize) {
    for r in 0..ranks {
        let mut sums = [0f32; TASK];
        for row in 0..part.rows {
            // SAFETY: the row is inside u and x.
            let (u, x) = unsafe {
                (
                    *part.u.add(row * part.rank + r),
                    std::slice::from_raw_parts(part.x.add(row * TASK), part.columns),
                )
            };
            for (sum, x) in sums.iter_mut().zip(x) {
                *sum = u.mul_add(*x, *sum);
            }
        }
        // SAFETY: the rank's columns are inside out, and belong to this task.
        let out = unsafe { std::slice::from_raw_parts_mut(part.out.add(r * part.n), part.columns) };
        for (out, sum) in out.iter_mut().zip(&sums) {
            *out = part.scale.mul_add(*sum, *out);
        }
    }
}

/// Computes `R` rows (LoRA rank indices) by 48 columns of the gradient, using three registers per
/// row.
///
/// # Safety
/// The processor has AVX-512F, and the tile lies inside u, x and out.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f")]
unsafe fn avx512<const R: usize>(part: &GradientTile) {
    let mut masks = [0u16; TILE_GROUPS];
    for (group, mask) in masks.iter_mut().enumerate() {
        let left = part.columns.saturating_sub(group * LANES).min(LANES);
        *mask = ((1u32 << left) - 1) as u16;
    }
    let mut sums = [[_mm512_setzero_ps(); TILE_GROUPS]; R];
    // SAFETY: addresses are inside u, x and out, or masked off beyond the tile's columns.
    unsafe {
        for row in 0..part.rows {
            let from = part.x.add(row * TASK);
            let mut x = [_mm512_setzero_ps(); TILE_GROUPS];
            for g in 0..TILE_GROUPS {
                x[g] = _mm512_maskz_loadu_ps(masks[g], from.wrapping_add(g * LANES));
            }
            for r in 0..R {
                let u = _mm512_set1_ps(*part.u.add(row * part.rank + r));
                for g in 0..TILE_GROUPS {
                    sums[r][g] = _mm512_fmadd_ps(u, x[g], sums[r][g]);
                }
            }
        }
        let scale = _mm512_set1_ps(part.scale);
        for r in 0..R {
            for g in 0..TILE_GROUPS {
                let at = part.out.wrapping_add(r * part.n + g * LANES);
                let before = _mm512_maskz_loadu_ps(masks[g], at);
                let sum = _mm512_fmadd_ps(scale, sums[r][g], before);
                _mm512_mask_storeu_ps(at, masks[g], sum);
            }
        }
    }
}
