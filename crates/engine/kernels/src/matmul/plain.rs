//! [`Integers`] in plain Rust, for all processors that have no faster implementation here.

use super::integer::Integers;
use crate::{attention::lanes::Portable, math::LANES};

impl Integers for Portable {
    type Words = [u32; LANES];
    #[inline(always)]
    fn zero() -> Self::Words {
        [0; LANES]
    }
    #[inline(always)]
    unsafe fn spread(at: *const u32) -> Self::Words {
        // SAFETY: `at` is valid for reading one word.
        [unsafe { *at }; LANES]
    }
    #[inline(always)]
    unsafe fn words(at: *const f32) -> Self::Words {
        // SAFETY: `at` is valid for reading 64 bytes.
        unsafe { at.cast::<Self::Words>().read_unaligned() }.map(u32::from_le)
    }
    #[inline(always)]
    unsafe fn nibbles<const PLACE: usize>(at: *const f32) -> Self::Words {
        // SAFETY: `at` is valid for reading 64 bytes, as `words` requires.
        unsafe { Self::words(at) }.map(|word| word >> (4 * PLACE) & 0x000f_000f)
    }
    #[inline(always)]
    unsafe fn bytes(at: *const f32) -> Self::Words {
        // SAFETY: `at` is valid for reading 32 bytes, and `i8` needs no alignment.
        let pairs = unsafe { at.cast::<[[i8; 2]; LANES]>().read() };
        pairs.map(|[a, b]| i32::from(a) as u32 & 0xffff | (i32::from(b) as u32) << 16)
    }
    #[inline(always)]
    fn dot<const VNNI: bool>(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words {
        let half = |word: u32| [i32::from(word as i16), word as i32 >> 16];
        // This is a loop because `from_fn` isn't inlined here.
        let mut out = sum;
        for i in 0..LANES {
            let ([a, b], [c, d]) = (half(x[i]), half(w[i]));
            out[i] = (sum[i] as i32 + (a * c + b * d)) as u32;
        }
        out
    }
    #[inline(always)]
    fn floats(sum: Self::Words) -> Self {
        Self(sum.map(|sum| sum as i32 as f32))
    }
}
