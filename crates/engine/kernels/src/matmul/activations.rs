//! Quantizes the rows of x for the integer matmul kernels, in blocks of 32 values with one scale.

use super::{
    int8,
    quantised::{LARGEST, LARGEST_BYTE, Width, whole},
};
use crate::{
    SimdLevel,
    blocks::BLOCK,
    dispatch,
    task_size::rows_per_task,
    thread_pool::{self, Shared},
};

/// The number of pairs of values in a quantization block. Value i is paired with value i + 16, and
/// one instruction multiplies both.
pub(super) const PAIRS: usize = BLOCK / 2;

/// A block of 32 quantized activations from one row of x. Each activation is `scale` times its
/// stored integer.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(super) struct RowBlock {
    /// The integers, as one pair of 16-bit values per word with the first in the lower half. For
    /// [`int8`] kernels they are bytes instead, in the order of [`Width::Byte`].
    words: [u32; PAIRS],
    pub(super) scale: f32,
    /// The sum of the activations, which is multiplied by the offset of 4-bit weights.
    pub(super) sum: f32,
    /// The sum of the integers times −128, which cancels the bias of [`Width::Byte`] weights.
    pub(super) unbias: u32,
}

/// How activations are quantized for a type of weights on one processor.
#[derive(Clone, Copy)]
struct Rounding {
    /// The integer that a block's largest magnitude becomes.
    largest: f32,
    as_bytes: bool,
}

impl Rounding {
    fn new(level: SimdLevel, bits: Width) -> Self {
        // Each limit keeps a sum of 32 integer products below 2^31.
        let largest = match bits {
            Width::Four | Width::Eight => 32_767.0,
            Width::Sixteen => LARGEST,
            Width::Byte => LARGEST_BYTE,
        };
        let as_bytes = bits == Width::Byte && int8::is_supported(level);
        Self { largest, as_bytes }
    }

    /// Returns the factor that turns a block's values into integers.
    #[inline(always)]
    fn inverse(self, most: f32) -> f32 {
        // A block whose largest magnitude is below 1e-30 counts as zeros, because the division
        // would overflow.
        if most < 1e-30 {
            0.0
        } else {
            self.largest / most
        }
    }
}

impl RowBlock {
    /// Sets the block's scale and sums, from its largest magnitude and the sum of its integers.
    #[inline(always)]
    fn finish(&mut self, rounding: Rounding, most: f32, sum: i32) {
        self.scale = most / rounding.largest;
        self.sum = self.scale * sum as f32;
        self.unbias = sum.wrapping_mul(-128) as u32;
    }
}

dispatch!(
    /// Quantizes one row. Its blocks are written `stride` apart.
    fn round_row(x: &[f32], rounding: Rounding, out: &mut [RowBlock], stride: usize) {
        let blocks = x.as_chunks::<BLOCK>().0;
        for (x, out) in blocks.iter().zip(out.iter_mut().step_by(stride)) {
            // Compare bit patterns, in which NaN is larger than all numbers, so that a NaN in x
            // propagates to the output.
            let mut most = 0u32;
            for x in x {
                most = most.max(x.to_bits() << 1);
            }
            let most = f32::from_bits(most >> 1);
            let inverse = rounding.inverse(most);
            let mut levels = [0u32; BLOCK];
            for (level, x) in levels.iter_mut().zip(x) {
                *level = whole(x * inverse);
            }
            let mut sum = 0u32;
            for level in levels {
                sum = sum.wrapping_add(level);
            }
            let (low, high) = levels.split_at(PAIRS);
            for ((pair, low), high) in out.words.iter_mut().zip(low).zip(high) {
                *pair = low & 0xffff | high << 16;
            }
            if rounding.as_bytes {
                let pairs = out.words.map(|pair| pair & 0x00ff_00ff);
                for (word, [even, odd]) in out.words.iter_mut().zip(pairs.as_chunks::<2>().0) {
                    *word = even | odd << 8;
                }
            }
            out.finish(rounding, most, sum as i32);
        }
    }
);

/// Does the same as [`round_row`] with AVX-512, which the compiler vectorizes poorly.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl")]
fn round_row_avx512(x: &[f32], rounding: Rounding, out: &mut [RowBlock], stride: usize) {
    use std::arch::x86_64::*;
    let blocks = x.as_chunks::<BLOCK>().0;
    for (x, out) in blocks.iter().zip(out.iter_mut().step_by(stride)) {
        // SAFETY: a block has 32 floats.
        let (low, high) = unsafe {
            (
                _mm512_loadu_ps(x.as_ptr()),
                _mm512_loadu_ps(x[PAIRS..].as_ptr()),
            )
        };
        // The hardware's prefetcher stops at the end of each page.
        let next_page = x.as_ptr().wrapping_byte_add(4096);
        _mm_prefetch::<_MM_HINT_T1>(next_page.cast());
        _mm_prefetch::<_MM_HINT_T1>(next_page.wrapping_add(PAIRS).cast());
        let magnitude = |x| _mm512_castps_si512(_mm512_abs_ps(x));
        let most = _mm512_reduce_max_epu32(_mm512_max_epu32(magnitude(low), magnitude(high)));
        let most = f32::from_bits(most);
        let inverse = _mm512_set1_ps(rounding.inverse(most));
        let low = _mm512_cvtps_epi32(_mm512_mul_ps(low, inverse));
        let high = _mm512_cvtps_epi32(_mm512_mul_ps(high, inverse));
        let pairs = _mm512_mask_blend_epi16(0xaaaa_aaaa, low, _mm512_slli_epi32::<16>(high));
        let words = out.words.as_mut_ptr();
        if rounding.as_bytes {
            let even = _mm512_and_si512(pairs, _mm512_set1_epi16(0xff));
            let quads = _mm512_or_si512(even, _mm512_srli_epi64::<24>(even));
            // SAFETY: `words` has room for 64 bytes.
            unsafe { _mm256_storeu_si256(words.cast(), _mm512_cvtepi64_epi32(quads)) };
        } else {
            // SAFETY: `words` has room for 64 bytes.
            unsafe { _mm512_storeu_si512(words.cast(), pairs) };
        }
        let sum = _mm512_reduce_add_epi32(_mm512_add_epi32(low, high));
        out.finish(rounding, most, sum);
    }
}

/// Does the same as [`round_row`] with AVX2, for kernels that read 16-bit integers.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn round_row_avx2(x: &[f32], rounding: Rounding, out: &mut [RowBlock], stride: usize) {
    use std::arch::x86_64::*;
    let blocks = x.as_chunks::<BLOCK>().0;
    for (x, out) in blocks.iter().zip(out.iter_mut().step_by(stride)) {
        // SAFETY: a block has 32 floats, which fill four registers.
        let values = unsafe { x.as_ptr().cast::<[__m256; 4]>().read_unaligned() };
        let mut most = _mm256_setzero_si256();
        for value in values {
            let magnitude = _mm256_andnot_ps(_mm256_set1_ps(-0.0), value);
            most = _mm256_max_epu32(most, _mm256_castps_si256(magnitude));
        }
        most = _mm256_max_epu32(most, _mm256_permute2x128_si256::<1>(most, most));
        most = _mm256_max_epu32(most, _mm256_shuffle_epi32::<0b01_00_11_10>(most));
        most = _mm256_max_epu32(most, _mm256_shuffle_epi32::<0b10_11_00_01>(most));
        let most = _mm256_cvtss_f32(_mm256_castsi256_ps(most));
        let inverse = _mm256_set1_ps(rounding.inverse(most));
        let mut sum = _mm256_setzero_si256();
        for (half, words) in out.words.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let low = _mm256_cvtps_epi32(_mm256_mul_ps(values[half], inverse));
            let high = _mm256_cvtps_epi32(_mm256_mul_ps(values[half + 2], inverse));
            let pairs = _mm256_blend_epi16::<0xaa>(low, _mm256_slli_epi32::<16>(high));
            // SAFETY: `words` has room for 32 bytes.
            unsafe { _mm256_storeu_si256(words.as_mut_ptr().cast(), pairs) };
            sum = _mm256_add_epi32(sum, _mm256_add_epi32(low, high));
        }
        sum = _mm256_add_epi32(sum, _mm256_permute2x128_si256::<1>(sum, sum));
        sum = _mm256_add_epi32(sum, _mm256_shuffle_epi32::<0b01_00_11_10>(sum));
        sum = _mm256_add_epi32(sum, _mm256_shuffle_epi32::<0b10_11_00_01>(sum));
        out.finish(rounding, most, _mm256_cvtsi256_si32(sum));
    }
}

pub(super) fn blocks(inner: usize) -> usize {
    inner.div_ceil(BLOCK)
}

/// Quantizes rows of x, each with `inner` values, for weights of the given bit width. The output is
/// ordered by tiles of `height` rows: the first block of all rows of a tile, then the second, and
/// so on. A row's last block is padded with zeros. The processor must support `level`.
pub(super) fn round_rows(
    level: SimdLevel,
    x: &[f32],
    inner: usize,
    bits: Width,
    height: usize,
    out: &mut [RowBlock],
) {
    let (blocks, rounding) = (blocks(inner), Rounding::new(level, bits));
    let round = |x: &[f32], out: &mut [RowBlock], stride: usize| {
        #[cfg(target_arch = "x86_64")]
        if level >= SimdLevel::Avx512 {
            // SAFETY: the processor has AVX-512 at this level.
            return unsafe { round_row_avx512(x, rounding, out, stride) };
        } else if level == SimdLevel::Avx2 && !rounding.as_bytes {
            // SAFETY: the processor has AVX2 at this level.
            return unsafe { round_row_avx2(x, rounding, out, stride) };
        }
        round_row(x, rounding, out, stride);
    };
    // A task takes some blocks of a tile's rows, because a decoding pass may have only one tile.
    let rows = x.len() / inner;
    let tiles = rows.div_ceil(height);
    let task_blocks = rows_per_task(tiles * blocks, height * BLOCK).min(blocks);
    let tasks_per_tile = blocks.div_ceil(task_blocks);
    let task_blocks = blocks.div_ceil(tasks_per_tile);
    let out = Shared::new(out);
    thread_pool::for_each(tiles * tasks_per_tile, |task| {
        let first_row = task / tasks_per_tile * height;
        let first_block = task % tasks_per_tile * task_blocks;
        let height = height.min(rows - first_row);
        let count = task_blocks.min(blocks - first_block);
        // SAFETY: tasks take different tiles, or different blocks of one.
        let out = unsafe { out.part(first_row * blocks + first_block * height, count * height) };
        let columns = first_block * BLOCK..inner.min((first_block + count) * BLOCK);
        for r in 0..height {
            let x = &x[(first_row + r) * inner..][columns.clone()];
            let (whole, rest) = x.as_chunks::<BLOCK>();
            round(whole.as_flattened(), &mut out[r..], height);
            if !rest.is_empty() {
                let mut last = [0f32; BLOCK];
                last[..rest.len()].copy_from_slice(rest);
                round(&last, &mut out[whole.len() * height + r..], height);
            }
        }
    });
}
