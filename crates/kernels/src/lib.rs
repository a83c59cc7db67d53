//! The computations of a model on a CPU: plain functions on `f32` slices.
//!
//! Every kernel computes a row by one fixed sequence of operations, whatever else is in the batch and however many
//! threads share the work. So a token's log-prob is the same to the last bit in a worker that decodes it beside 63
//! others, and in a learner that runs whole sequences. Products are always summed over K in order.
//!
//! - [`thread_pool`]: the threads that share the work
//! - [`matmul`]: products with a matrix packed once (frozen weights, LoRA factors, the vocabulary)
//! - [`bf16`]: rounding to bf16 and back
//! - [`blocks`]: matrices as quantised files store them
//! - [`memory`]: large vectors
//! - [`attention`]: causal attention over pages of keys and values, and its backward pass
//! - [`delta_net`]: gated delta nets and their backward pass
//! - [`rows`]: RMSNorm, SiLU·up, rotary embedding
//! - [`distribution`]: sampling a token from logits, and log-probs
//! - [`math`]: exp, dot products and sums in lanes of 16
//! - [`scatter`]: pseudo-random numbers from a position
//!
//! Loops over lanes of 16 are compiled three times (AVX-512, AVX2 + FMA, the target's baseline), and [`simd_level()`]
//! chooses one at run time. All three give the same bits, with one exception that [`numerics`] names: dot products of
//! bf16 by the processor's own instruction round differently from fused multiply-adds.

#![allow(
    unsafe_code,
    reason = "vector instructions and disjoint writes from several threads"
)]

pub mod attention;
pub mod bf16;
pub mod blocks;
pub mod delta_net;
pub mod distribution;
pub mod elementwise;
mod level;
pub mod math;
pub mod matmul;
pub mod memory;
pub mod rows;
pub mod scatter;
pub mod thread_pool;

pub use self::{
    level::{LEVEL_VARIABLE, SimdLevel, UnsupportedSimdLevel, check_level, simd_level},
    matmul::numerics,
};

#[cfg(test)]
pub(crate) fn levels() -> impl Iterator<Item = SimdLevel> {
    SimdLevel::ALL
        .into_iter()
        .filter(|l| *l <= level::highest())
}

/// Defines a function that is compiled for each [`SimdLevel`] and chosen at run time. What it calls gets the level's
/// instructions only if it is `#[inline(always)]`.
macro_rules! dispatch {
    ($(#[$meta:meta])* $vis:vis fn $name:ident($($arg:ident: $ty:ty),* $(,)?) $(-> $ret:ty)? $body:block) => {
        $(#[$meta])*
        $vis fn $name($($arg: $ty),*) $(-> $ret)? {
            #[inline(always)]
            fn body($($arg: $ty),*) $(-> $ret)? $body
            #[cfg(target_arch = "x86_64")]
            {
                #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c")]
                fn avx512($($arg: $ty),*) $(-> $ret)? {
                    body($($arg),*)
                }
                #[target_feature(enable = "avx2,fma,f16c")]
                fn avx2($($arg: $ty),*) $(-> $ret)? {
                    body($($arg),*)
                }
                match $crate::simd_level() {
                    $crate::SimdLevel::Avx512 | $crate::SimdLevel::Avx512Bf16 => {
                        // SAFETY: `level` found these features on this processor.
                        return unsafe { avx512($($arg),*) };
                    }
                    // SAFETY: as above.
                    $crate::SimdLevel::Avx2 => return unsafe { avx2($($arg),*) },
                    $crate::SimdLevel::Portable => {}
                }
            }
            body($($arg),*)
        }
    };
}
pub(crate) use dispatch;
