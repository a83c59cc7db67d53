//! Integer matmul kernels. x and w are quantized, their products are summed exactly over each block
//! of 32 values, and one multiply-add then applies both scales. This is 1.5 times as fast as an f32
//! matmul, or twice as fast with VNNI. Weights that are stored quantized need no conversion.

use super::{
    kernel::{Kernel, end},
    quantised::{LARGEST, Width, block_lines, whole},
    tile::Tile,
};
#[cfg(target_arch = "x86_64")]
use crate::attention::lanes::{Avx2, Avx512};
use crate::{
    SimdLevel,
    attention::lanes::{Lanes, Portable},
    blocks::BLOCK,
    dispatch,
    math::LANES,
    thread_pool,
};

/// The number of pairs of values in a quantization block. Value i is paired with value i + 16, and
/// one instruction multiplies both.
pub(super) const PAIRS: usize = BLOCK / 2;

/// A block of 32 quantized activations from one row of x. Each activation is `scale` times its
/// stored 16-bit integer.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(super) struct RowBlock {
    /// The quantized activations, packed as two 16-bit integers per word. The first of each pair is
    /// in the lower half.
    pairs: [u32; PAIRS],
    scale: f32,
    sum: f32,
}

/// The largest integer that activations are quantized to, given the bit width of the weights. The
/// limit keeps a sum of 32 integer products below 2^31.
fn largest(bits: Width) -> f32 {
    match bits {
        Width::Four | Width::Eight => 32_767.0,
        Width::Sixteen => LARGEST,
    }
}

dispatch!(
    /// Quantizes one row. Its blocks are written `stride` apart.
    fn round_row(x: &[f32], largest: f32, out: &mut [RowBlock], stride: usize) {
        let blocks = x.as_chunks::<BLOCK>().0;
        for (x, out) in blocks.iter().zip(out.iter_mut().step_by(stride)) {
            // Compare bit patterns, in which NaN is larger than all numbers, so that a NaN in x
            // propagates to the output.
            let mut most = 0u32;
            for x in x {
                most = most.max(x.to_bits() << 1);
            }
            let most = f32::from_bits(most >> 1);
            // Treat a block whose largest magnitude is below 1e-30 as zeros, because the division
            // would overflow.
            let inverse = if most < 1e-30 { 0.0 } else { largest / most };
            let mut levels = [0u32; BLOCK];
            for (level, x) in levels.iter_mut().zip(x) {
                *level = whole(x * inverse);
            }
            let mut sum = 0u32;
            for level in levels {
                sum = sum.wrapping_add(level);
            }
            let (low, high) = levels.split_at(PAIRS);
            for ((pair, low), high) in out.pairs.iter_mut().zip(low).zip(high) {
                *pair = low & 0xffff | high << 16;
            }
            out.scale = most / largest;
            out.sum = out.scale * (sum as i32) as f32;
        }
    }
);

pub(super) fn blocks(inner: usize) -> usize {
    inner.div_ceil(BLOCK)
}

/// Quantizes rows of x, each with `inner` values, for weights of the given bit width. The output is
/// ordered by tiles of `height` rows: the first block of all rows of a tile, then the second, and
/// so on. A row's last block is padded with zeros.
pub(super) fn round_rows(
    x: &[f32],
    inner: usize,
    bits: Width,
    height: usize,
    out: &mut [RowBlock],
) {
    let (blocks, largest) = (blocks(inner), largest(bits));
    thread_pool::for_each_chunk(out, height * blocks, |tile, out| {
        let x = &x[tile * height * inner..];
        let height = out.len() / blocks;
        for (r, x) in x.chunks_exact(inner).take(height).enumerate() {
            let (whole, rest) = x.as_chunks::<BLOCK>();
            round_row(whole.as_flattened(), largest, &mut out[r..], height);
            if !rest.is_empty() {
                let mut last = [0f32; BLOCK];
                last[..rest.len()].copy_from_slice(rest);
                round_row(&last, largest, &mut out[whole.len() * height + r..], height);
            }
        }
    });
}

/// SIMD operations on sixteen words that hold two 16-bit integers each, or on sixteen 32-bit sums.
/// The processor requirements of [`Lanes`] apply.
pub(super) trait Integers: Lanes {
    type Words: Copy;
    fn zero() -> Self::Words;
    /// Broadcasts the word at `at`, in the layout that [`dot`](Self::dot) expects for x.
    ///
    /// # Safety
    /// `at` must be valid for reading one word.
    unsafe fn spread(at: *const u32) -> Self::Words;
    /// # Safety
    /// `at` must be valid for reading 64 bytes.
    unsafe fn words(at: *const f32) -> Self::Words;
    /// Reads sixteen words, and extracts the 4-bit field number `PLACE` (0 to 3) from each 16-bit
    /// half.
    ///
    /// # Safety
    /// `at` must be valid for reading 64 bytes.
    unsafe fn nibbles<const PLACE: usize>(at: *const f32) -> Self::Words;
    /// Reads 16 pairs of i8.
    ///
    /// # Safety
    /// `at` must be valid for reading 32 bytes.
    unsafe fn bytes(at: *const f32) -> Self::Words;
    /// Reads sixteen f16.
    ///
    /// # Safety
    /// `at` must be valid for reading 32 bytes.
    unsafe fn halves(at: *const f32) -> Self;
    /// Treats each word as two 16-bit integers, and computes `sum + x[0] * w[0] + x[1] * w[1]`.
    /// With `VNNI` this takes one instruction, which only newer processors have.
    fn dot<const VNNI: bool>(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words;
    fn floats(sum: Self::Words) -> Self;
}

/// The storage layout of quantized weight blocks in a panel (a group of 16 columns of the weight
/// matrix).
pub(super) trait Levels {
    const BITS: Width;
    /// Loads one pair of quantized weights for each of a block's 16 columns. The pair's index is
    /// `4*four+PLACE`.
    ///
    /// # Safety
    /// The block can be read, and the processor has V's instructions.
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words;
    /// Loads the quantization scale of each of a block's 16 columns.
    ///
    /// # Safety
    /// `block` must be valid for reading a block, and the processor must have V's instructions.
    #[inline(always)]
    unsafe fn scales<V: Integers>(block: *const f32) -> V {
        // SAFETY: the block starts with a cache line that holds sixteen f16 scales.
        unsafe { V::halves(block) }
    }
}

pub(super) struct Four;
pub(super) struct Eight;
pub(super) struct Sixteen;

impl Levels for Four {
    const BITS: Width = Width::Four;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: a 4-bit block has five cache lines, and `1 + four` is at most 4.
        unsafe { V::nibbles::<PLACE>(block.add((1 + four) * LANES)) }
    }
}

impl Levels for Eight {
    const BITS: Width = Width::Eight;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: an 8-bit block has 32 bytes for each of its 16 pairs after the line of scales,
        // and the pair index is below 16.
        unsafe { V::bytes(block.add(LANES + (4 * four + PLACE) * LANES / 2)) }
    }
}

impl Levels for Sixteen {
    const BITS: Width = Width::Sixteen;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: a 16-bit block has one cache line for each of its 16 pairs after the line of
        // scales, and the pair index is below 16.
        unsafe { V::words(block.add((1 + 4 * four + PLACE) * LANES)) }
    }
    #[inline(always)]
    unsafe fn scales<V: Integers>(block: *const f32) -> V {
        // SAFETY: a 16-bit block starts with a cache line that holds sixteen f32 scales.
        unsafe { V::load(block) }
    }
}

/// The prefetch distance, in blocks of weights. With few input rows, loading a block takes longer
/// than multiplying by it.
const AHEAD: usize = 4;

/// Multiplies `H` rows of x by one panel (16 columns) of quantized weights, and applies the
/// epilogue.
///
/// # Safety
/// The tile lies inside x, w and out, and the processor has V's instructions.
#[inline(always)]
unsafe fn multiply<V: Integers, L: Levels, const H: usize, const VNNI: bool>(tile: &Tile<'_>) {
    // The float sums stay in memory, because the integer sums need all the registers.
    let (lines, mut sums) = (block_lines(L::BITS), [[0f32; LANES]; H]);
    // SAFETY: the tile lies inside x, w and out, and only its `H` rows and its blocks up to
    // `tile.k` are accessed.
    unsafe {
        for b in 0..tile.k.div_ceil(BLOCK) {
            let block = tile.w.add(b * lines * LANES);
            for line in 0..lines {
                V::prefetch(block.wrapping_add((AHEAD * lines + line) * LANES));
            }
            let x = tile.x.add(b * tile.x_stride).cast::<RowBlock>();
            let mut dots = [V::zero(); H];
            for four in 0..PAIRS / 4 {
                let words = x.cast::<u32>().add(4 * four);
                step::<V, H, VNNI>(words, L::pair::<V, 0>(block, four), &mut dots);
                step::<V, H, VNNI>(words.add(1), L::pair::<V, 1>(block, four), &mut dots);
                step::<V, H, VNNI>(words.add(2), L::pair::<V, 2>(block, four), &mut dots);
                step::<V, H, VNNI>(words.add(3), L::pair::<V, 3>(block, four), &mut dots);
            }
            let d = L::scales::<V>(block);
            for r in 0..H {
                let (x, sum) = (&*x.add(r), sums[r].as_mut_ptr());
                let scale = d.mul(V::splat(x.scale));
                let mut whole = V::floats(dots[r]).fma(scale, V::load(sum));
                if L::BITS == Width::Four {
                    let m = V::halves(block.add(LANES / 2));
                    whole = m.fma(V::splat(x.sum), whole);
                }
                whole.store(sum);
            }
        }
        let mut out = [[V::splat(0.0)]; H];
        for r in 0..H {
            out[r] = [V::load(sums[r].as_ptr())];
        }
        end(tile, out);
    }
}

/// Accumulates two steps along the K dimension: for each of `H` rows, multiplies the pair of
/// quantized activations at `x` by the pairs of weights in `w`.
///
/// # Safety
/// `x` must point into the first of `H` consecutive [`RowBlock`]s, and the processor must have V's
/// instructions.
#[inline(always)]
unsafe fn step<V: Integers, const H: usize, const VNNI: bool>(
    x: *const u32,
    w: V::Words,
    dots: &mut [V::Words; H],
) {
    for r in 0..H {
        // SAFETY: `x` points into the first of `H` consecutive blocks, and r is less than `H`.
        let x = unsafe { V::spread(x.add(r * size_of::<RowBlock>() / 4)) };
        dots[r] = V::dot::<VNNI>(x, w, dots[r]);
    }
}

/// Returns the integer matmul kernel for a tile of `height` rows and one panel (16 columns).
/// Kernels exist for heights up to [`rows`](super::kernel::rows).
pub(super) fn select(level: SimdLevel, bits: Width, height: usize) -> Option<Kernel> {
    match level {
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 if is_x86_feature_detected!("avx512vnni") => {
            avx512_vnni::tile(bits, height)
        }
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 => avx512::tile(bits, height),
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx2 if is_x86_feature_detected!("avxvnni") => avx2_vnni::tile(bits, height),
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx2 => avx2::tile(bits, height),
        _ => portable::tile(bits, height),
    }
}

/// Defines the integer matmul kernels for one set of CPU features.
macro_rules! class {
    ($name:ident, $lanes:ty, $vnni:literal, [$($height:literal),+] $(, $features:literal)?) => {
        mod $name {
            use super::*;

            $(#[target_feature(enable = $features)])?
            unsafe fn multiply<L: Levels, const H: usize>(tile: &Tile<'_>) {
                // SAFETY: the tile lies inside x, w and out, and `select` returns this kernel only
                // if the processor has its features.
                unsafe { super::multiply::<$lanes, L, H, $vnni>(tile) }
            }

            fn select<L: Levels>(height: usize) -> Option<Kernel> {
                match height {
                    $($height => Some(multiply::<L, $height>),)+
                    _ => None,
                }
            }

            pub(super) fn tile(bits: Width, height: usize) -> Option<Kernel> {
                match bits {
                    Width::Four => select::<Four>(height),
                    Width::Eight => select::<Eight>(height),
                    Width::Sixteen => select::<Sixteen>(height),
                }
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
class!(
    avx512_vnni,
    Avx512,
    true,
    [1, 2, 3, 4, 5, 6, 7, 8],
    "avx512f,avx512bw,avx512dq,avx512vl,avx512vnni,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(
    avx512,
    Avx512,
    false,
    [1, 2, 3, 4, 5, 6, 7, 8],
    "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(
    avx2_vnni,
    Avx2,
    true,
    [1, 2, 3, 4, 5, 6],
    "avxvnni,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(avx2, Avx2, false, [1, 2, 3, 4, 5, 6], "avx2,fma,f16c");
#[cfg(target_arch = "x86_64")]
class!(portable, Portable, false, [1]);
#[cfg(not(target_arch = "x86_64"))]
class!(portable, Portable, false, [1, 2, 3, 4, 5, 6]);

#[cfg(target_arch = "x86_64")]
mod x86 {
    #![allow(
        clippy::undocumented_unsafe_blocks,
        reason = "every block here is a few instructions, which `Lanes` allows; pointers are valid by the \
                  contracts of `Integers`"
    )]

    use std::arch::{asm, x86_64::*};

    use super::{Avx2, Avx512, Integers};

    impl Integers for Avx512 {
        type Words = __m512i;
        #[inline(always)]
        fn zero() -> __m512i {
            unsafe { _mm512_setzero_si512() }
        }
        #[inline(always)]
        unsafe fn spread(at: *const u32) -> __m512i {
            unsafe { _mm512_set1_epi32(*at as i32) }
        }
        #[inline(always)]
        unsafe fn words(at: *const f32) -> __m512i {
            unsafe { _mm512_loadu_si512(at.cast()) }
        }
        #[inline(always)]
        unsafe fn nibbles<const PLACE: usize>(at: *const f32) -> __m512i {
            unsafe {
                let words = Self::words(at);
                let words = match PLACE {
                    0 => words,
                    1 => _mm512_srli_epi16::<4>(words),
                    2 => _mm512_srli_epi16::<8>(words),
                    _ => return _mm512_srli_epi16::<12>(words),
                };
                _mm512_and_si512(words, _mm512_set1_epi16(15))
            }
        }
        #[inline(always)]
        unsafe fn bytes(at: *const f32) -> __m512i {
            unsafe { _mm512_cvtepi8_epi16(_mm256_loadu_si256(at.cast())) }
        }
        #[inline(always)]
        unsafe fn halves(at: *const f32) -> Self {
            Self(unsafe { _mm512_cvtph_ps(_mm256_loadu_si256(at.cast())) })
        }
        #[inline(always)]
        fn dot<const VNNI: bool>(x: __m512i, w: __m512i, sum: __m512i) -> __m512i {
            if VNNI {
                return unsafe { _mm512_dpwssd_epi32(sum, x, w) };
            }
            unsafe { _mm512_add_epi32(sum, _mm512_madd_epi16(x, w)) }
        }
        #[inline(always)]
        fn floats(sum: __m512i) -> Self {
            Self(unsafe { _mm512_cvtepi32_ps(sum) })
        }
    }

    /// Computes `sum + x[0] * w[0] + x[1] * w[1]` for each pair of 16-bit integers. Inline assembly
    /// is used because the compiler would first add the products to each other, and run out of
    /// registers.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn dot(x: __m256i, w: __m256i, mut sum: __m256i) -> __m256i {
        unsafe {
            asm!(
                "vpmaddwd {product}, {x}, {w}",
                "vpaddd {sum}, {sum}, {product}",
                x = in(ymm_reg) x,
                w = in(ymm_reg) w,
                sum = inout(ymm_reg) sum,
                product = lateout(ymm_reg) _,
                options(pure, nomem, nostack, preserves_flags)
            );
        }
        sum
    }

    /// Extracts 4-bit fields like [`Integers::nibbles`], from one AVX2 register of eight words.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn nibbles<const PLACE: usize>(words: __m256i) -> __m256i {
        let words = match PLACE {
            0 => words,
            1 => _mm256_srli_epi16::<4>(words),
            2 => _mm256_srli_epi16::<8>(words),
            _ => return _mm256_srli_epi16::<12>(words),
        };
        _mm256_and_si256(words, _mm256_set1_epi16(15))
    }

    impl Integers for Avx2 {
        type Words = [__m256i; 2];
        #[inline(always)]
        fn zero() -> Self::Words {
            [unsafe { _mm256_setzero_si256() }; 2]
        }
        #[inline(always)]
        unsafe fn spread(at: *const u32) -> Self::Words {
            [unsafe { _mm256_set1_epi32(*at as i32) }; 2]
        }
        #[inline(always)]
        unsafe fn words(at: *const f32) -> Self::Words {
            let at = at.cast::<__m256i>();
            unsafe { [_mm256_loadu_si256(at), _mm256_loadu_si256(at.add(1))] }
        }
        #[inline(always)]
        unsafe fn nibbles<const PLACE: usize>(at: *const f32) -> Self::Words {
            unsafe {
                let [a, b] = Self::words(at);
                [nibbles::<PLACE>(a), nibbles::<PLACE>(b)]
            }
        }
        #[inline(always)]
        unsafe fn bytes(at: *const f32) -> Self::Words {
            let at = at.cast::<__m128i>();
            unsafe {
                [
                    _mm256_cvtepi8_epi16(_mm_loadu_si128(at)),
                    _mm256_cvtepi8_epi16(_mm_loadu_si128(at.add(1))),
                ]
            }
        }
        #[inline(always)]
        unsafe fn halves(at: *const f32) -> Self {
            let at = at.cast::<__m128i>();
            unsafe {
                Self(
                    _mm256_cvtph_ps(_mm_loadu_si128(at)),
                    _mm256_cvtph_ps(_mm_loadu_si128(at.add(1))),
                )
            }
        }
        #[inline(always)]
        fn dot<const VNNI: bool>(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words {
            if VNNI {
                let f = |x, w, sum| unsafe { _mm256_dpwssd_avx_epi32(sum, x, w) };
                return [f(x[0], w[0], sum[0]), f(x[1], w[1], sum[1])];
            }
            unsafe { [dot(x[0], w[0], sum[0]), dot(x[1], w[1], sum[1])] }
        }
        #[inline(always)]
        fn floats(sum: Self::Words) -> Self {
            unsafe { Self(_mm256_cvtepi32_ps(sum[0]), _mm256_cvtepi32_ps(sum[1])) }
        }
    }
}
