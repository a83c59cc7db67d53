//! [`Integers`] in NEON, which every aarch64 processor has. Eight multiply-adds take two
//! instructions, the same as in f32.

#![allow(
    clippy::undocumented_unsafe_blocks,
    reason = "every block here is a few instructions that every processor of the target has; pointers are valid \
              by the contracts of `Integers`"
)]

use std::{
    arch::{aarch64::*, asm},
    mem::transmute,
};

use super::integer::Integers;
use crate::{attention::lanes::Portable, math::LANES};

/// The NEON implementation. For a pair of indices along K, two registers hold the 16 columns'
/// quantized weights at the first index, and two registers hold those at the second. Each
/// accumulator register covers four columns, so the accumulators of six rows fit into registers.
impl Integers for Portable {
    type Words = [int32x4_t; 4];
    #[inline(always)]
    fn zero() -> Self::Words {
        [unsafe { vdupq_n_s32(0) }; 4]
    }
    /// Loads the word into the first lane only. No broadcast is needed, because NEON's multiply-add
    /// by element applies one lane to all columns.
    #[inline(always)]
    unsafe fn spread(at: *const u32) -> Self::Words {
        [unsafe { vsetq_lane_s32::<0>(*at as i32, vdupq_n_s32(0)) }; 4]
    }
    #[inline(always)]
    unsafe fn words(at: *const f32) -> Self::Words {
        unsafe {
            let [a, b, c, d] = [0, 8, 16, 24].map(|i| vld1q_s16(at.cast::<i16>().add(i)));
            let lower = [vuzp1q_s16(a, b), vuzp1q_s16(c, d)];
            transmute([lower, [vuzp2q_s16(a, b), vuzp2q_s16(c, d)]])
        }
    }
    #[inline(always)]
    unsafe fn nibbles<const PLACE: usize>(at: *const f32) -> Self::Words {
        unsafe {
            let words: [uint16x8_t; 4] = transmute(Self::words(at));
            transmute(words.map(|words| {
                let words = match PLACE {
                    0 => words,
                    1 => vshrq_n_u16::<4>(words),
                    2 => vshrq_n_u16::<8>(words),
                    _ => return vshrq_n_u16::<12>(words),
                };
                vandq_u16(words, vdupq_n_u16(15))
            }))
        }
    }
    #[inline(always)]
    unsafe fn bytes(at: *const f32) -> Self::Words {
        unsafe {
            let (a, b) = (vld1q_s8(at.cast()), vld1q_s8(at.cast::<i8>().add(16)));
            let halves = [vuzp1q_s8(a, b), vuzp2q_s8(a, b)];
            transmute(halves.map(|k| [vmovl_s8(vget_low_s8(k)), vmovl_high_s8(k)]))
        }
    }
    #[inline(always)]
    fn dot<const VNNI: bool>(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words {
        let [mut a, mut b, mut c, mut d] = sum;
        unsafe {
            asm!(
                "smlal {a:v}.4s, {w0:v}.4h, {x:v}.h[0]",
                "smlal2 {b:v}.4s, {w0:v}.8h, {x:v}.h[0]",
                "smlal {c:v}.4s, {w1:v}.4h, {x:v}.h[0]",
                "smlal2 {d:v}.4s, {w1:v}.8h, {x:v}.h[0]",
                "smlal {a:v}.4s, {w2:v}.4h, {x:v}.h[1]",
                "smlal2 {b:v}.4s, {w2:v}.8h, {x:v}.h[1]",
                "smlal {c:v}.4s, {w3:v}.4h, {x:v}.h[1]",
                "smlal2 {d:v}.4s, {w3:v}.8h, {x:v}.h[1]",
                a = inout(vreg) a,
                b = inout(vreg) b,
                c = inout(vreg) c,
                d = inout(vreg) d,
                w0 = in(vreg) w[0],
                w1 = in(vreg) w[1],
                w2 = in(vreg) w[2],
                w3 = in(vreg) w[3],
                x = in(vreg_low16) x[0],
                options(nostack, preserves_flags)
            );
        }
        [a, b, c, d]
    }
    #[inline(always)]
    fn floats(sum: Self::Words) -> Self {
        let floats = sum.map(|sum| unsafe { vcvtq_f32_s32(sum) });
        Self(unsafe { transmute::<[float32x4_t; 4], [f32; LANES]>(floats) })
    }
}
