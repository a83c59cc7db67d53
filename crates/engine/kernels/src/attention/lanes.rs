//! A SIMD vector of sixteen floats: one AVX-512 register, two AVX2 registers, or a plain array.
//!
//! The attention kernels are written once over [`Lanes`] and compiled for each [`SimdLevel`](crate::SimdLevel). Every operation
//! is one that IEEE 754 rounds exactly, so the levels agree to the last bit.

use half::{f16, slice::HalfFloatSliceExt as _};

use crate::bf16;
pub(crate) use crate::math::LANES;

/// A SIMD vector of sixteen floats.
///
/// The operations may be called only on a processor that has their instructions. This holds inside
/// the functions that [`dispatch_simd`] and [`Lanes::outline`] generate, into which they are all inlined.
pub(crate) trait Lanes: Copy {
    /// Runs `body` in a function of its own that may use this type's instructions. LLVM's compile time
    /// grows much faster than a function's size, so a kernel with many variants gives each one a
    /// function, and calls the steps that they share. `body` must be `#[inline(always)]`, or it is
    /// compiled without those instructions.
    fn outline<R>(body: impl FnOnce() -> R) -> R;
    /// Broadcasts `x` to every lane.
    fn splat(x: f32) -> Self;
    /// # Safety
    /// `at` must be valid for reading sixteen floats.
    unsafe fn load(at: *const f32) -> Self;
    /// # Safety
    /// `at` must be valid for reading sixteen f16.
    #[inline(always)]
    unsafe fn load_f16(at: *const f16) -> Self {
        let mut wide = [0f32; LANES];
        // SAFETY: `at` is valid for reading sixteen f16, and `wide` holds sixteen floats.
        unsafe {
            std::slice::from_raw_parts(at, LANES).convert_to_f32_slice(&mut wide);
            Self::load(wide.as_ptr())
        }
    }
    /// # Safety
    /// `at` must be valid for writing sixteen floats.
    unsafe fn store(self, at: *mut f32);
    /// Computes the fused multiply-add `self * b + c` in each lane, with a single rounding.
    fn fma(self, b: Self, c: Self) -> Self;
    fn add(self, b: Self) -> Self;
    fn sub(self, b: Self) -> Self;
    fn mul(self, b: Self) -> Self;
    fn max(self, b: Self) -> Self;
    fn min(self, b: Self) -> Self;
    /// Computes 2^n in each lane, where n must be an integer from -126 to 127.
    fn power_of_two(self) -> Self;
    /// Keeps each lane of `self` in which the argument `of` is at least `floor`, and sets the other
    /// lanes to 0.
    fn zero_below(self, of: Self, floor: f32) -> Self;
    /// Keeps the first `n` lanes of `self`, and sets the remaining lanes to `other`.
    fn first(self, n: usize, other: f32) -> Self;
    /// Rounds each lane as [`crate::bf16::round`] does, and keeps it as an f32.
    #[inline(always)]
    fn round_to_bf16(self) -> Self {
        let lanes = self.array().map(|x| bf16::widen(bf16::round(x)));
        // SAFETY: the array holds sixteen floats.
        unsafe { Self::load(lanes.as_ptr()) }
    }
    /// Joins the lanes of two results of [`Lanes::round_to_bf16`] into pairs of bf16. The value of
    /// `self` is in the lower half of each word.
    #[inline(always)]
    fn bf16_pairs(self, second: Self) -> [u32; LANES] {
        let (first, second) = (self.array(), second.array());
        std::array::from_fn(|lane| first[lane].to_bits() >> 16 | second[lane].to_bits())
    }
    /// Transposes 16 rows of 16 floats: `to[16 * d + j] = rows[j][d]`.
    ///
    /// # Safety
    /// Sixteen floats can be read at each of `rows`, and 256 written at `to`.
    #[inline(always)]
    unsafe fn transpose(rows: &[*const f32; LANES], to: *mut f32) {
        for (j, row) in rows.iter().enumerate() {
            for d in 0..LANES {
                // SAFETY: each row is valid for 16 floats and `to` for 256, and both d and j are
                // less than 16.
                unsafe { *to.add(LANES * d + j) = *row.add(d) };
            }
        }
    }

    /// Prefetches the cache line of `at` into the second-level cache. The address need not be valid.
    #[inline(always)]
    fn prefetch(at: *const f32) {
        // Every x86-64 processor has this instruction.
        #[cfg(target_arch = "x86_64")]
        // SAFETY: a prefetch never faults, so any address is allowed.
        unsafe {
            use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
            _mm_prefetch::<_MM_HINT_T1>(at.cast());
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = at;
    }

    /// Does the same as [`Lanes::prefetch`] for the first-level cache.
    #[inline(always)]
    fn prefetch_to_l1(at: *const f32) {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: a prefetch never faults, so any address is allowed.
        unsafe {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            _mm_prefetch::<_MM_HINT_T0>(at.cast());
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = at;
    }

    #[inline(always)]
    fn array(self) -> [f32; LANES] {
        let mut lanes = [0f32; LANES];
        // SAFETY: the array holds sixteen floats.
        unsafe { self.store(lanes.as_mut_ptr()) };
        lanes
    }

    /// Sums the lanes by a pairwise reduction in a fixed order, so that rounding is the same on
    /// every processor.
    #[inline(always)]
    fn sum(self) -> f32 {
        fold(self.array(), |a, b| a + b)
    }

    #[inline(always)]
    fn largest(self) -> f32 {
        fold(self.array(), |a, b| if a > b { a } else { b })
    }

    /// Computes exp in each lane with the algorithm of Cephes' `expf`. The relative error is below
    /// 2e-7, and inputs below -87.3 give 0.
    #[inline(always)]
    fn exp(self) -> Self {
        let splat = Self::splat;
        // Adding and then subtracting this constant, 1.5 * 2^23, rounds a float to the nearest
        // integer.
        let round = splat(12_582_912.0);
        let clamped = self.max(splat(-87.3)).min(splat(88.3));
        let n = clamped
            .fma(splat(std::f32::consts::LOG2_E), round)
            .sub(round);
        // The constant ln 2 is split into a high and a low term, because a single f32 isn't precise
        // enough.
        let r = n.fma(splat(-0.693_359_4), clamped);
        let r = n.fma(splat(2.121_944_4e-4), r);
        let mut p = splat(1.987_569_1e-4);
        for c in [
            1.398_2e-3,
            8.333_452e-3,
            4.166_579_6e-2,
            1.666_666_5e-1,
            5e-1,
        ] {
            p = p.fma(r, splat(c));
        }
        let y = p.fma(r.mul(r), r).add(splat(1.0));
        y.mul(n.power_of_two()).zero_below(self, -87.3)
    }
}

#[inline(always)]
fn fold(mut lanes: [f32; LANES], f: impl Fn(f32, f32) -> f32) -> f32 {
    let mut width = LANES / 2;
    while width > 0 {
        for i in 0..width {
            lanes[i] = f(lanes[i], lanes[i + width]);
        }
        width /= 2;
    }
    lanes[0]
}

/// The portable implementation, which runs on any processor.
#[derive(Clone, Copy)]
pub(crate) struct Portable(pub(crate) [f32; LANES]);

impl Portable {
    #[inline(always)]
    fn with(self, b: Self, f: impl Fn(f32, f32) -> f32) -> Self {
        Self(std::array::from_fn(|i| f(self.0[i], b.0[i])))
    }
}

impl Lanes for Portable {
    #[inline(never)]
    fn outline<R>(body: impl FnOnce() -> R) -> R {
        body()
    }
    #[cfg(target_arch = "aarch64")]
    #[inline(always)]
    unsafe fn load_f16(at: *const f16) -> Self {
        use std::arch::{aarch64::*, asm};
        // SAFETY: `at` is valid for reading sixteen f16, and every aarch64 processor has NEON.
        unsafe {
            let floats = [0, 4, 8, 12].map(|i| {
                let (halves, floats): (_, float32x4_t);
                halves = vld1_u16(at.cast::<u16>().add(i));
                asm!(
                    "fcvtl {floats:v}.4s, {halves:v}.4h",
                    halves = in(vreg) halves,
                    floats = lateout(vreg) floats,
                    options(pure, nomem, nostack, preserves_flags)
                );
                floats
            });
            Self(std::mem::transmute::<[float32x4_t; 4], [f32; LANES]>(
                floats,
            ))
        }
    }
    #[inline(always)]
    fn splat(x: f32) -> Self {
        Self([x; LANES])
    }
    #[inline(always)]
    unsafe fn load(at: *const f32) -> Self {
        // SAFETY: `at` is valid for reading sixteen floats, and an array of floats has the
        // alignment of a float.
        Self(unsafe { *at.cast::<[f32; LANES]>() })
    }
    #[inline(always)]
    unsafe fn store(self, at: *mut f32) {
        // SAFETY: `at` is valid for writing sixteen floats, and an array of floats has the
        // alignment of a float.
        unsafe { *at.cast::<[f32; LANES]>() = self.0 };
    }
    #[inline(always)]
    fn fma(self, b: Self, c: Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i].mul_add(b.0[i], c.0[i])))
    }
    #[inline(always)]
    fn add(self, b: Self) -> Self {
        self.with(b, |a, b| a + b)
    }
    #[inline(always)]
    fn sub(self, b: Self) -> Self {
        self.with(b, |a, b| a - b)
    }
    #[inline(always)]
    fn mul(self, b: Self) -> Self {
        self.with(b, |a, b| a * b)
    }
    #[inline(always)]
    fn max(self, b: Self) -> Self {
        self.with(b, |a, b| if a > b { a } else { b })
    }
    #[inline(always)]
    fn min(self, b: Self) -> Self {
        self.with(b, |a, b| if a < b { a } else { b })
    }
    #[inline(always)]
    fn power_of_two(self) -> Self {
        Self(
            self.0
                .map(|n| f32::from_bits(((n as i32 + 127) << 23) as u32)),
        )
    }
    #[inline(always)]
    fn zero_below(self, of: Self, floor: f32) -> Self {
        self.with(of, |y, x| if x < floor { 0.0 } else { y })
    }
    #[inline(always)]
    fn first(self, n: usize, other: f32) -> Self {
        Self(std::array::from_fn(
            |i| if i < n { self.0[i] } else { other },
        ))
    }
}

#[cfg(target_arch = "x86_64")]
pub(crate) use x86::{Avx2, Avx512};

#[cfg(target_arch = "x86_64")]
mod x86 {
    #![allow(
        clippy::undocumented_unsafe_blocks,
        reason = "every block here is one instruction on registers, which `Lanes` allows; pointers are valid by \
                  the contracts of `load`, `store` and `transpose`"
    )]

    use std::arch::x86_64::*;

    use super::{LANES, Lanes, f16};

    /// Calls `function` through a pointer that the compiler can't see through, so that it is never inlined.
    /// rustc ignores `#[inline(never)]` on a function that has more target features than its caller.
    ///
    /// # Safety
    /// The processor must have the target features of `function`.
    #[inline(always)]
    unsafe fn call_indirectly<T, R>(function: unsafe fn(T) -> R, argument: T) -> R {
        // SAFETY: the caller guarantees the target features.
        unsafe { std::hint::black_box(function)(argument) }
    }

    /// Sixteen floats with AVX-512 F.
    #[derive(Clone, Copy)]
    pub(crate) struct Avx512(pub(crate) __m512);

    impl Lanes for Avx512 {
        #[inline(always)]
        fn outline<R>(body: impl FnOnce() -> R) -> R {
            #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c")]
            fn call<R>(body: impl FnOnce() -> R) -> R {
                body()
            }
            // SAFETY: the operations of `Lanes` are called only on a processor that has these features.
            unsafe { call_indirectly(call, body) }
        }
        #[inline(always)]
        fn splat(x: f32) -> Self {
            Self(unsafe { _mm512_set1_ps(x) })
        }
        #[inline(always)]
        unsafe fn load(at: *const f32) -> Self {
            Self(unsafe { _mm512_loadu_ps(at) })
        }
        #[inline(always)]
        unsafe fn load_f16(at: *const f16) -> Self {
            Self(unsafe { _mm512_cvtph_ps(_mm256_loadu_si256(at.cast())) })
        }
        #[inline(always)]
        unsafe fn store(self, at: *mut f32) {
            unsafe { _mm512_storeu_ps(at, self.0) }
        }
        #[inline(always)]
        fn fma(self, b: Self, c: Self) -> Self {
            Self(unsafe { _mm512_fmadd_ps(self.0, b.0, c.0) })
        }
        #[inline(always)]
        fn add(self, b: Self) -> Self {
            Self(unsafe { _mm512_add_ps(self.0, b.0) })
        }
        #[inline(always)]
        fn sub(self, b: Self) -> Self {
            Self(unsafe { _mm512_sub_ps(self.0, b.0) })
        }
        #[inline(always)]
        fn mul(self, b: Self) -> Self {
            Self(unsafe { _mm512_mul_ps(self.0, b.0) })
        }
        #[inline(always)]
        fn max(self, b: Self) -> Self {
            Self(unsafe { _mm512_max_ps(self.0, b.0) })
        }
        #[inline(always)]
        fn min(self, b: Self) -> Self {
            Self(unsafe { _mm512_min_ps(self.0, b.0) })
        }
        #[inline(always)]
        fn power_of_two(self) -> Self {
            unsafe {
                let n = _mm512_add_epi32(_mm512_cvttps_epi32(self.0), _mm512_set1_epi32(127));
                Self(_mm512_castsi512_ps(_mm512_slli_epi32::<23>(n)))
            }
        }
        #[inline(always)]
        fn zero_below(self, of: Self, floor: f32) -> Self {
            unsafe {
                let below = _mm512_cmp_ps_mask::<_CMP_LT_OQ>(of.0, _mm512_set1_ps(floor));
                Self(_mm512_maskz_mov_ps(!below, self.0))
            }
        }
        #[inline(always)]
        fn first(self, n: usize, other: f32) -> Self {
            let mask = ((1u32 << n.min(LANES)) - 1) as u16;
            Self(unsafe { _mm512_mask_blend_ps(mask, _mm512_set1_ps(other), self.0) })
        }
        #[inline(always)]
        fn round_to_bf16(self) -> Self {
            unsafe {
                let (bits, splat) = (_mm512_castps_si512(self.0), _mm512_set1_epi32);
                let is_odd = _mm512_test_epi32_mask(bits, splat(0x1_0000));
                let half = _mm512_mask_blend_epi32(is_odd, splat(0x7fff), splat(0x8000));
                let is_nan = _mm512_cmp_ps_mask::<_CMP_UNORD_Q>(self.0, self.0);
                let nearest = _mm512_add_epi32(bits, half);
                let rounded = _mm512_mask_or_epi32(nearest, is_nan, bits, splat(0x40_0000));
                Self(_mm512_castsi512_ps(_mm512_and_si512(
                    rounded,
                    splat(!0xffff),
                )))
            }
        }
        #[inline(always)]
        fn bf16_pairs(self, second: Self) -> [u32; LANES] {
            unsafe {
                let first = _mm512_srli_epi32::<16>(_mm512_castps_si512(self.0));
                std::mem::transmute(_mm512_or_si512(first, _mm512_castps_si512(second.0)))
            }
        }
        #[inline(always)]
        fn sum(self) -> f32 {
            unsafe {
                let high = _mm512_extractf32x8_ps::<1>(self.0);
                sum(_mm256_add_ps(_mm512_castps512_ps256(self.0), high))
            }
        }
        #[inline(always)]
        fn largest(self) -> f32 {
            unsafe {
                let high = _mm512_extractf32x8_ps::<1>(self.0);
                largest(_mm256_max_ps(_mm512_castps512_ps256(self.0), high))
            }
        }
        #[inline(always)]
        unsafe fn transpose(rows: &[*const f32; LANES], to: *mut f32) {
            unsafe {
                let mut r: [__m512; LANES] = std::array::from_fn(|j| _mm512_loadu_ps(rows[j]));
                // First transpose blocks of four by four inside each quarter of a register.
                for g in (0..LANES).step_by(4) {
                    let a = _mm512_unpacklo_ps(r[g], r[g + 1]);
                    let b = _mm512_unpackhi_ps(r[g], r[g + 1]);
                    let c = _mm512_unpacklo_ps(r[g + 2], r[g + 3]);
                    let d = _mm512_unpackhi_ps(r[g + 2], r[g + 3]);
                    r[g] = _mm512_shuffle_ps::<0x44>(a, c);
                    r[g + 1] = _mm512_shuffle_ps::<0xee>(a, c);
                    r[g + 2] = _mm512_shuffle_ps::<0x44>(b, d);
                    r[g + 3] = _mm512_shuffle_ps::<0xee>(b, d);
                }
                // Then transpose the 4 x 4 blocks themselves, by exchanging 128-bit quarters
                // between registers.
                for c in 0..4 {
                    let even = _mm512_shuffle_f32x4::<0x88>(r[c], r[4 + c]);
                    let odd = _mm512_shuffle_f32x4::<0xdd>(r[c], r[4 + c]);
                    let even_high = _mm512_shuffle_f32x4::<0x88>(r[8 + c], r[12 + c]);
                    let odd_high = _mm512_shuffle_f32x4::<0xdd>(r[8 + c], r[12 + c]);
                    let column = |d: usize| to.add(LANES * d);
                    let first = _mm512_shuffle_f32x4::<0x88>(even, even_high);
                    let second = _mm512_shuffle_f32x4::<0x88>(odd, odd_high);
                    let third = _mm512_shuffle_f32x4::<0xdd>(even, even_high);
                    let fourth = _mm512_shuffle_f32x4::<0xdd>(odd, odd_high);
                    _mm512_storeu_ps(column(c), first);
                    _mm512_storeu_ps(column(4 + c), second);
                    _mm512_storeu_ps(column(8 + c), third);
                    _mm512_storeu_ps(column(12 + c), fourth);
                }
            }
        }
    }

    /// Sums eight lanes in the same order as the last three steps of [`Lanes::sum`], so that
    /// rounding is identical.
    #[inline(always)]
    unsafe fn sum(x: __m256) -> f32 {
        unsafe {
            let x = _mm_add_ps(_mm256_castps256_ps128(x), _mm256_extractf128_ps::<1>(x));
            let x = _mm_add_ps(x, _mm_movehl_ps(x, x));
            _mm_cvtss_f32(_mm_add_ss(x, _mm_movehdup_ps(x)))
        }
    }

    #[inline(always)]
    unsafe fn largest(x: __m256) -> f32 {
        unsafe {
            let x = _mm_max_ps(_mm256_castps256_ps128(x), _mm256_extractf128_ps::<1>(x));
            let x = _mm_max_ps(x, _mm_movehl_ps(x, x));
            _mm_cvtss_f32(_mm_max_ss(x, _mm_movehdup_ps(x)))
        }
    }

    /// Sixteen floats with AVX2 and FMA.
    #[derive(Clone, Copy)]
    pub(crate) struct Avx2(pub(crate) __m256, pub(crate) __m256);

    impl Lanes for Avx2 {
        #[inline(always)]
        fn outline<R>(body: impl FnOnce() -> R) -> R {
            #[target_feature(enable = "avx2,fma,f16c")]
            fn call<R>(body: impl FnOnce() -> R) -> R {
                body()
            }
            // SAFETY: the operations of `Lanes` are called only on a processor that has these features.
            unsafe { call_indirectly(call, body) }
        }
        #[inline(always)]
        unsafe fn load_f16(at: *const f16) -> Self {
            let f = |at: *const f16| unsafe { _mm256_cvtph_ps(_mm_loadu_si128(at.cast())) };
            Self(f(at), f(at.wrapping_add(LANES / 2)))
        }
        #[inline(always)]
        fn splat(x: f32) -> Self {
            let x = unsafe { _mm256_set1_ps(x) };
            Self(x, x)
        }
        #[inline(always)]
        unsafe fn load(at: *const f32) -> Self {
            unsafe { Self(_mm256_loadu_ps(at), _mm256_loadu_ps(at.add(8))) }
        }
        #[inline(always)]
        unsafe fn store(self, at: *mut f32) {
            unsafe {
                _mm256_storeu_ps(at, self.0);
                _mm256_storeu_ps(at.add(8), self.1);
            }
        }
        #[inline(always)]
        fn fma(self, b: Self, c: Self) -> Self {
            let f = |a, b, c| unsafe { _mm256_fmadd_ps(a, b, c) };
            Self(f(self.0, b.0, c.0), f(self.1, b.1, c.1))
        }
        #[inline(always)]
        fn add(self, b: Self) -> Self {
            let f = |a, b| unsafe { _mm256_add_ps(a, b) };
            Self(f(self.0, b.0), f(self.1, b.1))
        }
        #[inline(always)]
        fn sub(self, b: Self) -> Self {
            let f = |a, b| unsafe { _mm256_sub_ps(a, b) };
            Self(f(self.0, b.0), f(self.1, b.1))
        }
        #[inline(always)]
        fn mul(self, b: Self) -> Self {
            let f = |a, b| unsafe { _mm256_mul_ps(a, b) };
            Self(f(self.0, b.0), f(self.1, b.1))
        }
        #[inline(always)]
        fn max(self, b: Self) -> Self {
            let f = |a, b| unsafe { _mm256_max_ps(a, b) };
            Self(f(self.0, b.0), f(self.1, b.1))
        }
        #[inline(always)]
        fn min(self, b: Self) -> Self {
            let f = |a, b| unsafe { _mm256_min_ps(a, b) };
            Self(f(self.0, b.0), f(self.1, b.1))
        }
        #[inline(always)]
        fn power_of_two(self) -> Self {
            let f = |n| unsafe {
                let n = _mm256_add_epi32(_mm256_cvttps_epi32(n), _mm256_set1_epi32(127));
                _mm256_castsi256_ps(_mm256_slli_epi32::<23>(n))
            };
            Self(f(self.0), f(self.1))
        }
        #[inline(always)]
        fn zero_below(self, of: Self, floor: f32) -> Self {
            let f = |y, x| unsafe {
                let below = _mm256_cmp_ps::<_CMP_LT_OQ>(x, _mm256_set1_ps(floor));
                _mm256_andnot_ps(below, y)
            };
            Self(f(self.0, of.0), f(self.1, of.1))
        }
        #[inline(always)]
        fn sum(self) -> f32 {
            unsafe { sum(_mm256_add_ps(self.0, self.1)) }
        }
        #[inline(always)]
        fn largest(self) -> f32 {
            unsafe { largest(_mm256_max_ps(self.0, self.1)) }
        }
        #[inline(always)]
        fn first(self, n: usize, other: f32) -> Self {
            let f = |x, first_lane: i32| unsafe {
                let count = _mm256_set1_epi32(n.min(LANES) as i32 - first_lane);
                let kept = _mm256_cmpgt_epi32(count, _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7));
                _mm256_blendv_ps(_mm256_set1_ps(other), x, _mm256_castsi256_ps(kept))
            };
            Self(f(self.0, 0), f(self.1, 8))
        }
        #[inline(always)]
        unsafe fn transpose(rows: &[*const f32; LANES], to: *mut f32) {
            // Each round transposes four columns of eight rows. A register holds those of rows j and j + 4.
            for (first_row, rows) in (0..).step_by(8).zip(rows.as_chunks::<8>().0) {
                for column in (0..LANES).step_by(4) {
                    unsafe {
                        let mut r = [_mm256_setzero_ps(); 4];
                        for j in 0..4 {
                            r[j] = _mm256_loadu2_m128(rows[j + 4].add(column), rows[j].add(column));
                        }
                        let a = _mm256_unpacklo_ps(r[0], r[1]);
                        let b = _mm256_unpackhi_ps(r[0], r[1]);
                        let c = _mm256_unpacklo_ps(r[2], r[3]);
                        let d = _mm256_unpackhi_ps(r[2], r[3]);
                        let to = to.add(LANES * column + first_row);
                        _mm256_storeu_ps(to, _mm256_shuffle_ps::<0x44>(a, c));
                        _mm256_storeu_ps(to.add(LANES), _mm256_shuffle_ps::<0xee>(a, c));
                        _mm256_storeu_ps(to.add(2 * LANES), _mm256_shuffle_ps::<0x44>(b, d));
                        _mm256_storeu_ps(to.add(3 * LANES), _mm256_shuffle_ps::<0xee>(b, d));
                    }
                }
            }
        }
    }
}

/// Defines a function `$name(level, ...)` that calls `$body::<V, M, P, C>`. The body is compiled
/// once per SIMD level, and the level is chosen at run time, capped at what the processor supports.
/// V is the level's [`Lanes`] type. M, P and C limit how much is kept in registers: M query rows, P
/// pages of keys, and C vectors of 16 floats per row. `$body` must be `#[inline(always)]`.
macro_rules! dispatch_simd {
    ($(#[$meta:meta])* $vis:vis fn $name:ident($($arg:ident: $ty:ty),* $(,)?) = $body:ident) => {
        $(#[$meta])*
        $vis fn $name(level: $crate::SimdLevel, $($arg: $ty),*) {
            let _ = level;
            #[cfg(target_arch = "x86_64")]
            {
                use $crate::{SimdLevel, attention::lanes};
                #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c")]
                fn avx512($($arg: $ty),*) {
                    $body::<lanes::Avx512, 6, 4, 4>($($arg),*)
                }
                #[target_feature(enable = "avx2,fma,f16c")]
                fn avx2($($arg: $ty),*) {
                    $body::<lanes::Avx2, 6, 1, 1>($($arg),*)
                }
                match level.min($crate::simd_level()) {
                    // SAFETY: the SIMD level is at most the detected one, so the processor has
                    // AVX-512.
                    SimdLevel::Avx512 | SimdLevel::Avx512Bf16 => return unsafe { avx512($($arg),*) },
                    // SAFETY: the SIMD level is at most the detected one, so the processor has AVX2,
                    // FMA and F16C.
                    SimdLevel::Avx2 => return unsafe { avx2($($arg),*) },
                    SimdLevel::Portable => {}
                }
            }
            // Without FMA each multiply-add is a function call on x86-64, so larger tiles would
            // only add compile time.
            #[cfg(target_arch = "x86_64")]
            $body::<$crate::attention::lanes::Portable, 1, 1, 1>($($arg),*);
            #[cfg(not(target_arch = "x86_64"))]
            $body::<$crate::attention::lanes::Portable, 3, 1, 2>($($arg),*)
        }
    };
}
pub(crate) use dispatch_simd;
