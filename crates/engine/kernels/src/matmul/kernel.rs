//! The kernels for register tiles of `H` rows by `P` panels of 16 columns. They are written once over [`Lanes`], and
//! compiled for each [`SimdLevel`].

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;
use std::hint::black_box;

use super::{
    Addend, int8, integer,
    quantised::Width,
    tile::{Finish, Kind, MAX_LINES, Tile},
};
#[cfg(target_arch = "x86_64")]
use crate::attention::lanes::{Avx2, Avx512};
use crate::{
    SimdLevel,
    attention::lanes::{Lanes, Portable},
    math::LANES,
};

pub(super) type Kernel = unsafe fn(&Tile<'_>);

/// Prefetches a few cache lines of the weight columns that are multiplied next. Each tile
/// prefetches a different range, spread over its steps `k`.
#[inline(always)]
fn fetch<V: Lanes>(tile: &Tile<'_>, k: usize) {
    for line in 0..MAX_LINES {
        if line < tile.fetch_lines {
            let at = (k * tile.fetch_lines + line) * LANES;
            V::prefetch(tile.fetch.wrapping_add(at));
        }
    }
}

/// Prefetches one row of the tile's output and of its addend. They are rarely in the cache, and the
/// stores of the epilogue would otherwise hold up the next tile.
#[inline(always)]
pub(super) fn prefetch_output_row<V: Lanes, const P: usize>(tile: &Tile<'_>, row: usize) {
    let offset = row * tile.out_stride;
    // A row may start in the middle of a cache line, and then reaches into one more.
    for line in 0..=P {
        V::prefetch(tile.out.wrapping_add(offset + line * LANES));
    }
    if let Addend::Rows(rows) = tile.finish.epilogue.add {
        let start = tile.row * tile.out_stride + tile.column + offset;
        for line in 0..=P {
            V::prefetch(rows.as_ptr().wrapping_add(start + line * LANES));
        }
    }
}

/// Computes `Σ x[k] w[k]` for a tile, and applies the epilogue.
///
/// # Safety
/// The tile lies inside x, w and out, and the processor has V's instructions.
#[inline(always)]
unsafe fn multiply<V: Lanes, const H: usize, const P: usize>(tile: &Tile<'_>) {
    // SAFETY: the tile lies inside x, w and out, and only its `H` rows, `P` panels and `tile.k`
    // steps are accessed.
    unsafe {
        let mut rows = [tile.x.cast::<f32>(); H];
        for r in 0..H {
            rows[r] = tile.x.add(r * tile.x_stride).cast();
        }
        // `black_box` keeps each pointer in a register. Otherwise the compiler would add the stride again at every k.
        let rows = black_box(rows);
        let mut sums = begin::<V, H, P>(tile);
        for k in 0..tile.k {
            let mut w = [V::splat(0.0); P];
            for p in 0..P {
                w[p] = V::load(tile.w.add(p * tile.w_stride + k * LANES));
            }
            fetch::<V>(tile, k);
            for r in 0..H {
                let x = V::splat(*rows[r].add(k));
                for p in 0..P {
                    sums[r][p] = x.fma(w[p], sums[r][p]);
                }
            }
        }
        end(tile, sums);
    }
}

/// Returns a tile's initial accumulators. The K dimension is processed in slices: the first slice
/// starts from zeros, and each later one from the partial sums that the previous slice stored.
///
/// # Safety
/// As [`multiply`].
#[inline(always)]
pub(super) unsafe fn begin<V: Lanes, const H: usize, const P: usize>(
    tile: &Tile<'_>,
) -> [[V; P]; H] {
    let mut sums = [[V::splat(0.0); P]; H];
    if !tile.first {
        for r in 0..H {
            for p in 0..P {
                // SAFETY: the previous slice of K has stored `H` by `P` vectors of partial sums
                // there.
                sums[r][p] =
                    unsafe { V::load(tile.partial.add(r * tile.partial_stride + p * LANES)) };
            }
        }
    }
    sums
}

/// Stores the partial sums for the next slice of K. After the last slice it applies the epilogue
/// and writes the result.
///
/// # Safety
/// As [`multiply`].
#[inline(always)]
pub(super) unsafe fn end<V: Lanes, const H: usize, const P: usize>(
    tile: &Tile<'_>,
    mut sums: [[V; P]; H],
) {
    // SAFETY: `partial` has room for the tile. out, the bias, the LoRA term and the addend are
    // accessed only if all `P` panels lie inside the matrix, and their shapes were checked.
    unsafe {
        if !tile.last || tile.columns < P * LANES {
            for r in 0..H {
                for p in 0..P {
                    sums[r][p].store(tile.partial.add(r * tile.partial_stride + p * LANES));
                }
            }
            if tile.last {
                finish_edge(tile, H);
            }
            return;
        }
        let scale = V::splat(tile.finish.scale);
        for r in 0..H {
            for p in 0..P {
                sums[r][p] = scale.mul(sums[r][p]);
            }
        }
        if let Some(bias) = tile.finish.epilogue.bias {
            for p in 0..P {
                let bias = V::load(bias.as_ptr().add(tile.column + p * LANES));
                for r in 0..H {
                    sums[r][p] = sums[r][p].add(bias);
                }
            }
        }
        if let Some(lora) = tile.finish.epilogue.lora {
            let rank = lora.b.inner();
            let lora_hidden = lora.lora_hidden.as_ptr().add(tile.row * lora.stride);
            let b = lora.b.groups().add(tile.column * rank);
            for k in 0..rank {
                let mut w = [V::splat(0.0); P];
                for p in 0..P {
                    w[p] = V::load(b.add((p * rank + k) * LANES));
                }
                for r in 0..H {
                    let x = V::splat(*lora_hidden.add(r * lora.stride + k));
                    for p in 0..P {
                        sums[r][p] = x.fma(w[p], sums[r][p]);
                    }
                }
            }
        }
        let add = match tile.finish.epilogue.add {
            Addend::Nothing => None,
            Addend::Out => Some(tile.out.cast_const()),
            Addend::Rows(rows) => Some(rows.as_ptr().add(tile.row * tile.out_stride + tile.column)),
        };
        for r in 0..H {
            for p in 0..P {
                let at = r * tile.out_stride + p * LANES;
                if let Some(add) = add {
                    sums[r][p] = sums[r][p].add(V::load(add.add(at)));
                }
                sums[r][p].store(tile.out.add(at));
            }
        }
    }
}

/// Applies the epilogue to the stored sums of a tile at the right edge of the matrix. It performs
/// the operations of [`end`] on one element at a time.
///
/// # Safety
/// As [`multiply`].
unsafe fn finish_edge(tile: &Tile<'_>, rows: usize) {
    let Finish { scale, epilogue } = &tile.finish;
    for (r, c) in (0..rows).flat_map(|r| (0..tile.columns).map(move |c| (r, c))) {
        let (row, column) = (tile.row + r, tile.column + c);
        // SAFETY: r is a row of the tile and c is less than `tile.columns`, so both lie inside
        // `partial`, out and the LoRA factor.
        unsafe {
            let mut sum = scale * *tile.partial.add(r * tile.partial_stride + c);
            if let Some(bias) = epilogue.bias {
                sum += bias[column];
            }
            if let Some(lora) = epilogue.lora {
                let rank = lora.b.inner();
                let b = lora
                    .b
                    .groups()
                    .add(column / LANES * rank * LANES + column % LANES);
                for (k, x) in lora.lora_hidden[row * lora.stride..][..rank]
                    .iter()
                    .enumerate()
                {
                    sum = x.mul_add(*b.add(k * LANES), sum);
                }
            }
            let out = tile.out.add(r * tile.out_stride + c);
            match epilogue.add {
                Addend::Nothing => {}
                Addend::Out => sum += *out,
                Addend::Rows(rows) => sum += rows[row * tile.out_stride + column],
            }
            *out = sum;
        }
    }
}

/// Multiplies bf16 by bf16, with one dot-product instruction per two elements of K.
///
/// # Safety
/// The processor has AVX512-BF16, and the tile lies inside x, w and out.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bf16")]
unsafe fn dot<const H: usize, const P: usize>(tile: &Tile<'_>) {
    #[inline(always)]
    unsafe fn as_bf16(pairs: __m512i) -> __m512bh {
        // SAFETY: both types have 512 bits, and every bit pattern is a valid vector of 32 bf16
        // values.
        unsafe { std::mem::transmute(pairs) }
    }
    // SAFETY: the tile lies inside x, w and out, panels are aligned to 64 bytes, and the last
    // element of an odd K is read on its own.
    unsafe {
        let mut sums = begin::<Avx512, H, P>(tile);
        for k in 0..tile.k.div_ceil(2) {
            fetch::<Avx512>(tile, k);
            let mut w = [_mm512_setzero_si512(); P];
            for p in 0..P {
                let panel = tile.w.add(p * tile.w_stride);
                w[p] = _mm512_load_si512(panel.add(k * LANES).cast());
            }
            for r in 0..H {
                let x = tile.x.add(r * tile.x_stride).cast::<u16>().add(2 * k);
                let pair = if 2 * k + 1 < tile.k {
                    x.cast::<i32>().read_unaligned()
                } else {
                    i32::from(*x)
                };
                let x = as_bf16(_mm512_set1_epi32(pair));
                for p in 0..P {
                    sums[r][p].0 = _mm512_dpbf16_ps(sums[r][p].0, x, as_bf16(w[p]));
                }
            }
        }
        end(tile, sums);
    }
}

/// Returns the kernel instantiation for a tile's (height, width), or `None` if that shape isn't in
/// the macro's list.
macro_rules! instance {
    ($kernel:ident, $at:expr; $($h:literal x $p:literal),+) => {
        match $at {
            $(($h, $p) => Some($kernel::<$h, $p> as Kernel),)+
            _ => None,
        }
    };
}

#[cfg(target_arch = "x86_64")]
pub(super) use instance;

/// Selects a kernel among the tile shapes whose sums fit into the given number of registers.
macro_rules! shapes {
    (32, $($kernel:tt)+) => {
        instance!($($kernel)+;
            1 x 6, 2 x 6, 3 x 6, 4 x 6,
            1 x 3, 2 x 3, 3 x 3, 4 x 3, 5 x 3, 6 x 3, 7 x 3, 8 x 3,
            1 x 2, 2 x 2, 3 x 2, 4 x 2, 5 x 2, 6 x 2, 7 x 2, 8 x 2,
            1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1, 7 x 1, 8 x 1)
    };
    (16, $($kernel:tt)+) => {
        instance!($($kernel)+;
            1 x 6, 1 x 3, 2 x 3, 1 x 2, 2 x 2, 3 x 2,
            1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1)
    };
    (1, $($kernel:tt)+) => {
        instance!($($kernel)+; 1 x 1)
    };
}

/// The maximum number of rows in a register tile. More than eight wouldn't help: eight accumulators
/// already hide the latency of a multiply-add, and if there are more rows than the cache's
/// associativity, long rows of x evict each other.
pub(super) fn rows(level: SimdLevel, kind: Kind) -> usize {
    let multiplies_bytes = kind == Kind::Blocks(Width::Byte) && int8::is_supported(level);
    match level {
        // These kernels apply scales so often that their float sums must stay in registers too.
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 if multiplies_bytes => 4,
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 => 8,
        // Each multiply-add is a function call here, so larger tiles would only add compile time.
        SimdLevel::Portable if cfg!(target_arch = "x86_64") => 1,
        SimdLevel::Avx2 | SimdLevel::Portable => 6,
    }
}

/// Returns the matmul kernel for a tile of `height` rows and `width` panels of 16 columns, or
/// `None` if there is no such kernel. Whenever a float kernel exists, so do the kernels for all
/// smaller heights.
pub(super) fn select(level: SimdLevel, kind: Kind, height: usize, width: usize) -> Option<Kernel> {
    if let Kind::Blocks(bits) = kind {
        return integer::select(level, bits, height, width);
    }
    match level {
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512Bf16 if kind == Kind::Dot => shapes!(32, dot, (height, width)),
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 => avx512::tile(height, width),
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx2 => avx2::tile(height, width),
        _ => portable::tile(height, width),
    }
}

/// Defines the kernels of one SIMD level.
macro_rules! level {
    ($name:ident, $lanes:ty, $registers:tt $(, $features:literal)?) => {
        mod $name {
            use super::*;

            $(#[target_feature(enable = $features)])?
            unsafe fn multiply<const H: usize, const P: usize>(tile: &Tile<'_>) {
                // SAFETY: the tile lies inside x, w and out, and `select` returns this kernel only
                // for a SIMD level that has its features.
                unsafe { super::multiply::<$lanes, H, P>(tile) }
            }

            pub(super) fn tile(height: usize, width: usize) -> Option<Kernel> {
                shapes!($registers, multiply, (height, width))
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
level!(
    avx512,
    Avx512,
    32,
    "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
level!(avx2, Avx2, 16, "avx2,fma,f16c");
#[cfg(target_arch = "x86_64")]
level!(portable, Portable, 1);
#[cfg(not(target_arch = "x86_64"))]
level!(portable, Portable, 16);
