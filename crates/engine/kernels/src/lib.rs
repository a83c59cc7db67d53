//! The CPU kernels of the model, as plain functions on `f32` slices.
//!
//! The kernels are batch-invariant: each computes a row by one fixed sequence of operations,
//! regardless of the rest of the batch and of the number of threads. A token's log-prob is
//! therefore bit-identical in a rollout worker that decodes it in a batch, and in a learner that
//! processes whole sequences. Matmuls always sum over K in order.
//!
//! - [`thread_pool`]: the threads that share the work; [`task_size`]: equal tasks for them
//! - [`loop_trace`]: the time that parallel loops would take on more cores
//! - [`operations`]: a count of finished work, which shows that a long pass isn't hung
//! - [`matmul`]: matrix multiplication with prepacked weights (frozen weights, LoRA factors, the LM
//!   head)
//! - [`bf16`]: rounding to bf16 and back
//! - [`blocks`]: block-quantized weights
//! - [`lora_update`], [`rounding`]: merging an adapter into weights, and stochastic rounding
//! - [`memory`]: allocation of large buffers
//! - [`attention`]: causal attention over a paged KV cache, and its backward pass
//! - [`delta_net`]: Gated DeltaNet and its backward pass
//! - [`rows`]: RMSNorm, SwiGLU, GeGLU and RoPE
//! - [`softcap`]: logit softcapping
//! - [`row_selection`]: the rows of a gradient that gradient filtering keeps
//! - [`distribution`]: sampling a token from logits, and log-probs
//! - [`math`]: exp, dot products and sums in lanes of 16
//! - [`scatter`]: pseudo-random numbers from a position; [`random`]: random weights and bootstrap samples
//!
//! Vectorized loops are compiled three times (AVX-512, AVX2 + FMA, the target's baseline), and
//! [`simd_level()`] chooses one at run time. All three give bit-identical results, with one
//! exception that [`numerics`] reports: hardware bf16 dot products, including those of AMX, round
//! differently from fused multiply-adds.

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
#[cfg(test)]
#[path = "../tests/floats.rs"]
mod floats;
mod level;
pub mod loop_trace;
pub mod lora_update;
pub mod math;
pub mod matmul;
pub mod memory;
pub mod operations;
pub mod random;
pub mod rounding;
pub mod row_selection;
pub mod rows;
pub mod scatter;
pub mod softcap;
pub mod task_size;
pub mod thread_pool;

pub use self::{
    level::{LEVEL_VARIABLE, SimdLevel, UnsupportedSimdLevel, check_simd_level, simd_level},
    matmul::numerics,
};

/// Defines a function that is compiled once per [`SimdLevel`], with the version chosen at run time.
/// Functions that it calls must be `#[inline(always)]` to be compiled with the same SIMD
/// instructions.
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
                        // SAFETY: this SIMD level is selected only if the processor has AVX-512,
                        // AVX2, FMA and F16C.
                        return unsafe { avx512($($arg),*) };
                    }
                    // SAFETY: this SIMD level is selected only if the processor has AVX2, FMA and
                    // F16C.
                    $crate::SimdLevel::Avx2 => return unsafe { avx2($($arg),*) },
                    $crate::SimdLevel::Portable => {}
                }
            }
            body($($arg),*)
        }
    };
}
pub(crate) use dispatch;
