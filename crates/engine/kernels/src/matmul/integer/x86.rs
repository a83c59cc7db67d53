//! The integer operations of the matmul kernels, for AVX2 and AVX-512.

#![allow(
    clippy::undocumented_unsafe_blocks,
    reason = "every block here is a few instructions, which `Lanes` allows; pointers are valid by the \
              contracts of `Integers`"
)]

use std::arch::{asm, x86_64::*};

use super::{Avx2, Avx512, Integers};

impl Integers for Avx512 {
    type Words = __m512i;
    const REGISTERS: usize = 32;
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
    unsafe fn biased_bytes<const UPPER: bool>(at: *const f32) -> __m512i {
        unsafe {
            let bytes = if UPPER {
                _mm512_srli_epi16::<8>(Self::words(at))
            } else {
                _mm512_and_si512(Self::words(at), _mm512_set1_epi16(0xff))
            };
            _mm512_sub_epi16(bytes, _mm512_set1_epi16(128))
        }
    }
    #[inline(always)]
    fn dot<const VNNI: bool>(x: __m512i, w: __m512i, sum: __m512i) -> __m512i {
        if VNNI {
            return unsafe { fused_dot(x, w, sum) };
        }
        unsafe { wide_dot(x, w, sum) }
    }
    #[inline(always)]
    fn first_dot(x: __m512i, w: __m512i) -> __m512i {
        unsafe { _mm512_madd_epi16(x, w) }
    }
    #[inline(always)]
    fn floats(sum: __m512i) -> Self {
        Self(unsafe { _mm512_cvtepi32_ps(sum) })
    }
}

/// Computes `sum + x[0] * w[0] + x[1] * w[1]` with VNNI. Inline assembly is used because the
/// compiler would split the intrinsic into two instructions, which halves the throughput.
#[inline]
#[target_feature(enable = "avx512f")]
fn fused_dot(x: __m512i, w: __m512i, mut sum: __m512i) -> __m512i {
    unsafe {
        asm!(
            "vpdpwssd {sum}, {w}, {x}",
            x = in(zmm_reg) x,
            w = in(zmm_reg) w,
            sum = inout(zmm_reg) sum,
            options(pure, nomem, nostack, preserves_flags)
        );
    }
    sum
}

/// Does the same as [`dot`] with AVX-512.
#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn wide_dot(x: __m512i, w: __m512i, mut sum: __m512i) -> __m512i {
    // LLVM picks an invalid register if this output is discarded with `_`, so it has a type.
    let _product: __m512i;
    unsafe {
        asm!(
            "vpmaddwd {product}, {x}, {w}",
            "vpaddd {sum}, {sum}, {product}",
            x = in(zmm_reg) x,
            w = in(zmm_reg) w,
            sum = inout(zmm_reg) sum,
            product = lateout(zmm_reg) _product,
            options(pure, nomem, nostack, preserves_flags)
        );
    }
    sum
}

/// Extracts bytes like [`Integers::biased_bytes`], from one AVX2 register of eight words.
#[inline]
#[target_feature(enable = "avx2")]
fn biased_bytes<const UPPER: bool>(words: __m256i) -> __m256i {
    let bytes = if UPPER {
        _mm256_srli_epi16::<8>(words)
    } else {
        _mm256_and_si256(words, _mm256_set1_epi16(0xff))
    };
    _mm256_sub_epi16(bytes, _mm256_set1_epi16(128))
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
    unsafe fn biased_bytes<const UPPER: bool>(at: *const f32) -> Self::Words {
        unsafe {
            let [a, b] = Self::words(at);
            [biased_bytes::<UPPER>(a), biased_bytes::<UPPER>(b)]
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
    fn dot<const VNNI: bool>(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words {
        if VNNI {
            let f = |x, w, sum| unsafe { _mm256_dpwssd_avx_epi32(sum, x, w) };
            return [f(x[0], w[0], sum[0]), f(x[1], w[1], sum[1])];
        }
        unsafe { [dot(x[0], w[0], sum[0]), dot(x[1], w[1], sum[1])] }
    }
    #[inline(always)]
    fn first_dot(x: Self::Words, w: Self::Words) -> Self::Words {
        unsafe { [_mm256_madd_epi16(x[0], w[0]), _mm256_madd_epi16(x[1], w[1])] }
    }
    #[inline(always)]
    fn floats(sum: Self::Words) -> Self {
        unsafe { Self(_mm256_cvtepi32_ps(sum[0]), _mm256_cvtepi32_ps(sum[1])) }
    }
    /// Each register is loaded on its own, because the compiler would load the pair as eight
    /// integers, and assemble the vectors lane by lane.
    #[inline(always)]
    unsafe fn load_volatile(at: *const Self) -> Self {
        unsafe {
            Self(
                (&raw const (*at).0).read_volatile(),
                (&raw const (*at).1).read_volatile(),
            )
        }
    }
    /// Each register is stored on its own, because the compiler would copy the pair through
    /// the stack.
    #[inline(always)]
    unsafe fn store_volatile(self, at: *mut Self) {
        unsafe {
            (&raw mut (*at).0).write_volatile(self.0);
            (&raw mut (*at).1).write_volatile(self.1);
        }
    }
}
