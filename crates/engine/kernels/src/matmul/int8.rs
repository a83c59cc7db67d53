//! The matmul kernels for 8-bit weights and 8-bit activations (W8A8) on processors with VNNI, where
//! one instruction multiplies four pairs of bytes in each lane.
//!
//! The instruction needs one unsigned operand, so weights are stored with a bias of 128, and each
//! sum starts at a value that cancels it. Other processors compute the same sums with the 16-bit
//! kernels of `integer`.

use super::kernel::Kernel;
use crate::SimdLevel;

/// Whether the processor has dot products of bytes at this SIMD level.
pub(super) fn is_supported(level: SimdLevel) -> bool {
    select(level, 1, 1).is_some()
}

/// Returns the kernel for a tile of `height` rows and `width` panels of 16 columns, if there is one.
pub(super) fn select(level: SimdLevel, height: usize, width: usize) -> Option<Kernel> {
    #[cfg(target_arch = "x86_64")]
    return x86::select(level, height, width);
    #[cfg(not(target_arch = "x86_64"))]
    {
        let _ = (level, height, width);
        None
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::{asm, x86_64::*};

    use crate::{
        SimdLevel,
        attention::lanes::{Avx2, Avx512},
        math::LANES,
        matmul::{
            activations::{PAIRS, RowBlock},
            integer::{BlockDots, Byte, Integers, multiply},
            kernel::{Kernel, instance},
            tile::Tile,
        },
    };

    pub(super) fn select(level: SimdLevel, height: usize, width: usize) -> Option<Kernel> {
        if level >= SimdLevel::Avx512 && is_x86_feature_detected!("avx512vnni") {
            instance!(avx512, (height, width);
                1 x 3, 2 x 3, 3 x 3, 4 x 3, 1 x 1, 2 x 1, 3 x 1, 4 x 1)
        } else if level == SimdLevel::Avx2 && is_x86_feature_detected!("avxvnni") {
            instance!(avx2, (height, width); 1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1)
        } else {
            None
        }
    }

    #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx512vnni,avx2,fma,f16c")]
    unsafe fn avx512<const H: usize, const P: usize>(tile: &Tile<'_>) {
        // SAFETY: the tile lies inside x, w and out, and `select` has checked the features.
        unsafe { multiply::<Avx512, Byte, Quads, H, P>(tile) }
    }

    #[target_feature(enable = "avxvnni,avx2,fma,f16c")]
    unsafe fn avx2<const H: usize, const P: usize>(tile: &Tile<'_>) {
        // SAFETY: the tile lies inside x, w and out, and `select` has checked the features.
        unsafe { multiply::<Avx2, Byte, Quads, H, P>(tile) }
    }

    /// SIMD vectors that have a dot product of bytes.
    trait ByteDot: Integers {
        /// Adds the four products of the unsigned bytes of `w` and the signed bytes of `x` to each
        /// lane of `sum`.
        ///
        /// # Safety
        /// The processor must have VNNI.
        unsafe fn dot_bytes(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words;
    }

    impl ByteDot for Avx512 {
        #[inline]
        #[target_feature(enable = "avx512f,avx512vnni")]
        unsafe fn dot_bytes(x: __m512i, w: __m512i, mut sum: __m512i) -> __m512i {
            // SAFETY: the instruction only uses registers.
            unsafe {
                asm!(
                    "vpdpbusd {sum}, {w}, {x}",
                    x = in(zmm_reg) x,
                    w = in(zmm_reg) w,
                    sum = inout(zmm_reg) sum,
                    options(pure, nomem, nostack, preserves_flags)
                );
            }
            sum
        }
    }

    impl ByteDot for Avx2 {
        #[inline(always)]
        unsafe fn dot_bytes(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words {
            // SAFETY: the processor has VNNI.
            unsafe {
                [
                    _mm256_dpbusd_avx_epi32(sum[0], w[0], x[0]),
                    _mm256_dpbusd_avx_epi32(sum[1], w[1], x[1]),
                ]
            }
        }
    }

    /// Multiplies four values of k with each instruction.
    struct Quads;

    impl<V: ByteDot> BlockDots<V, Byte> for Quads {
        #[inline(always)]
        unsafe fn dots<const H: usize, const P: usize>(
            x: *const RowBlock,
            blocks: [*const f32; P],
            _before_pair: &impl Fn(usize),
        ) -> [[V::Words; P]; H] {
            let mut dots = [[V::zero(); P]; H];
            // SAFETY: there are `H` blocks at x, and each block of weights has eight cache lines
            // after its scales.
            unsafe {
                for r in 0..H {
                    dots[r] = [V::spread(&raw const (*x.add(r)).unbias); P];
                }
                for quad in 0..PAIRS / 2 {
                    let mut w = [V::zero(); P];
                    for p in 0..P {
                        w[p] = V::words(blocks[p].add((1 + quad) * LANES));
                    }
                    for r in 0..H {
                        let x = V::spread(x.add(r).cast::<u32>().add(quad));
                        for p in 0..P {
                            dots[r][p] = V::dot_bytes(x, w[p], dots[r][p]);
                        }
                    }
                }
            }
            dots
        }
    }
}
