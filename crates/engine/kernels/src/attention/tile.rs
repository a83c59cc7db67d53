//! The loops that keep a tile of results in registers. Attention spends most of its time here.
//!
//! Arrays of vectors are filled by plain loops. The compiler doesn't always inline `array::from_fn`,
//! which would then call a function for every vector instruction.

use super::{
    dtype::KvElement,
    lanes::{LANES, Lanes},
};

/// Computes the scores of R rows against P groups of 16 keys: `out[r][16 p + j] = q[r] ·
/// keys[p][.., j]`. It also prefetches the page's values, which follow each group of keys.
///
/// # Safety
/// `q` has R rows of `width` floats, `q_stride` apart; each of `keys` is `[width][16]`; `out` has R
/// rows of 16 P floats, `out_stride` apart.
#[inline(always)]
pub(super) unsafe fn scores<V: Lanes, T: KvElement, const R: usize, const P: usize>(
    q: *const f32,
    q_stride: usize,
    width: usize,
    keys: [*const T; P],
    out: *mut f32,
    out_stride: usize,
) {
    let mut acc = [[V::splat(0.0); P]; R];
    for d in 0..width {
        let mut k = [V::splat(0.0); P];
        for p in 0..P {
            // SAFETY: each group of keys is `[width][16]`, and d is less than `width`.
            k[p] = unsafe { T::load(keys[p].add(d * LANES)) };
        }
        for key in keys {
            V::prefetch(key.wrapping_add((width + d) * LANES).cast());
        }
        for r in 0..R {
            // SAFETY: `q` has R rows of `width` floats, `q_stride` apart.
            let q = V::splat(unsafe { *q.add(r * q_stride + d) });
            for p in 0..P {
                acc[r][p] = q.fma(k[p], acc[r][p]);
            }
        }
    }
    for r in 0..R {
        for p in 0..P {
            // SAFETY: `out` has R rows of 16 P floats, `out_stride` apart.
            unsafe { acc[r][p].store(out.add(r * out_stride + p * LANES)) };
        }
    }
}

/// Computes the attention [`scores`] of R query rows against `count` groups of 16 keys, processing
/// up to P groups at a time.
///
/// # Safety
/// As for [`scores`]. `group(i)` is `[width][16]` for each i below `count`.
#[inline(always)]
pub(super) unsafe fn all_scores<V: Lanes, T: KvElement, const R: usize, const P: usize>(
    q: *const f32,
    q_stride: usize,
    width: usize,
    group: impl Fn(usize) -> *const T,
    count: usize,
    out: *mut f32,
    out_stride: usize,
) {
    let mut i = 0;
    // SAFETY: only groups below `count` are read, `q` has R rows, and each row of `out` has room
    // for `16 * count` scores.
    unsafe {
        while const { P > 1 } && i + P <= count {
            let mut keys = [std::ptr::null(); P];
            for p in 0..P {
                keys[p] = group(i + p);
            }
            scores::<V, T, R, P>(q, q_stride, width, keys, out.add(i * LANES), out_stride);
            i += P;
        }
        while const { P > 2 } && i + 2 <= count {
            let keys = [group(i), group(i + 1)];
            scores::<V, T, R, 2>(q, q_stride, width, keys, out.add(i * LANES), out_stride);
            i += 2;
        }
        while i < count {
            scores::<V, T, R, 1>(
                q,
                q_stride,
                width,
                [group(i)],
                out.add(i * LANES),
                out_stride,
            );
            i += 1;
        }
    }
}

/// A strided matrix of coefficients for weighted sums of rows. The coefficient of input row l in
/// output row r is at offset `r*row+l*step`.
#[derive(Clone, Copy)]
pub(super) struct Factors {
    pub(super) at: *const f32,
    pub(super) row: usize,
    pub(super) step: usize,
}

impl Factors {
    /// Returns a view of the coefficients that skips the first `l` input rows.
    ///
    /// # Safety
    /// There must be a factor for row `l`.
    #[inline(always)]
    pub(super) unsafe fn from(self, l: usize) -> Self {
        Self {
            // SAFETY: row `l` exists, so the offset stays inside the factors.
            at: unsafe { self.at.add(l * self.step) },
            ..self
        }
    }
}

/// Accumulates weighted sums of n rows, in row order: `acc[r][c] += Σ_l factors[r, l] · rows[l][16
/// c ..]`. If `ahead` is given, the memory at that offset (in elements) from each row is prefetched.
///
/// # Safety
/// `factors` has R results of n rows; `rows` has n rows of 16 C floats, `stride` apart.
#[inline(always)]
pub(super) unsafe fn sum_rows<V: Lanes, T: KvElement, const R: usize, const C: usize>(
    acc: &mut [[V; C]; R],
    factors: Factors,
    rows: *const T,
    stride: usize,
    n: usize,
    ahead: Option<usize>,
) {
    for l in 0..n {
        if let Some(ahead) = ahead {
            for c in 0..C {
                V::prefetch(rows.wrapping_add(ahead + l * stride + c * LANES).cast());
            }
        }
        let mut row = [V::splat(0.0); C];
        for c in 0..C {
            // SAFETY: `rows` has n rows of 16 C floats, `stride` apart.
            row[c] = unsafe { T::load(rows.add(l * stride + c * LANES)) };
        }
        for r in 0..R {
            // SAFETY: `factors` is valid for R results by n rows.
            let f = V::splat(unsafe { *factors.at.add(r * factors.row + l * factors.step) });
            for c in 0..C {
                acc[r][c] = f.fma(row[c], acc[r][c]);
            }
        }
    }
}

/// Loads R rows of C registers, `stride` floats apart.
///
/// # Safety
/// `at` must be valid for reading all R rows.
#[inline(always)]
pub(super) unsafe fn load<V: Lanes, const R: usize, const C: usize>(
    at: *const f32,
    stride: usize,
) -> [[V; C]; R] {
    let mut tile = [[V::splat(0.0); C]; R];
    for r in 0..R {
        for c in 0..C {
            // SAFETY: `at` is valid for reading R rows of 16 C floats, `stride` apart.
            tile[r][c] = unsafe { V::load(at.add(r * stride + c * LANES)) };
        }
    }
    tile
}

/// Stores rows in the layout that [`load`] reads.
///
/// # Safety
/// `at` must be valid for writing all R rows.
#[inline(always)]
pub(super) unsafe fn store<V: Lanes, const R: usize, const C: usize>(
    acc: &[[V; C]; R],
    at: *mut f32,
    stride: usize,
) {
    for r in 0..R {
        for c in 0..C {
            // SAFETY: `at` is valid for writing R rows of 16 C floats, `stride` apart.
            unsafe { acc[r][c].store(at.add(r * stride + c * LANES)) };
        }
    }
}

/// Evaluates `$call` with the run-time row count `$rows` available as a compile-time constant. The
/// count must be between 1 and the maximum tile height `$m`.
macro_rules! by_rows {
    ($rows:expr, $m:ident, |$r:ident| $call:expr) => {
        by_rows!($rows, $m, $r, $call; 1 from 1, 2 from 2, 3 from 2, 4 from 4, 5 from 4, 6 from 4)
    };
    // To save compile time, a row count is compiled only if the maximum tile height `$m` allows it.
    ($rows:expr, $m:ident, $r:ident, $call:expr; $($n:literal from $least:literal),+) => {
        match $rows {
            $($n if const { $m >= $least } => {
                const $r: usize = $n;
                $call
            })+
            _ => {}
        }
    };
}
pub(super) use by_rows;
