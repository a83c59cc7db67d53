//! Block-quantized matrices, packed in panels of 16 columns. The integer that a weight is stored as
//! is called its level. Weights that are already quantized keep their levels, and float weights are
//! quantized to 14 bits, or to 8 bits for W8A8.
//!
//! A panel is a sequence of blocks, each covering 32 values of k. A weight is `d · level + m`. A
//! block starts with a cache line for the scales of its columns: d and m in f16, or d in f32 for
//! float weights. The levels follow, with those of k = i and k = i + 16 interleaved:
//!
//! - 4 bits: four lines of 16 words, whose half-words hold the levels of four k.
//! - 8 bits: 32 bytes for each pair of k.
//! - 16 bits: 64 bytes for each pair of k.
//! - W8A8: 64 bytes for every two pairs of k. A word holds the levels of k = 2i, 2i + 1, 2i + 16 and
//!   2i + 17.

use half::f16;

use super::{
    activations::PAIRS,
    packed::{HalfTile, Line, Tile},
};
use crate::{
    attention::lanes::Lanes,
    blocks::{BLOCK, Bits, Blocks},
    math::LANES,
    memory::zeros,
    thread_pool,
};

/// The number of bits in which a quantized weight is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Width {
    /// Each weight is stored as a 4-bit integer from 0 to 15.
    Four,
    /// Each weight is stored as an 8-bit integer from −128 to 127.
    Eight,
    /// Each weight is stored as a 16-bit integer from −8,191 to 8,191. Float weights are quantized
    /// to this range.
    Sixteen,
    /// Each weight is an integer from −127 to 127, and is stored with a bias of 128. Unlike with
    /// the other widths, activations are also quantized to 8 bits.
    Byte,
}

impl From<Bits> for Width {
    fn from(bits: Bits) -> Self {
        match bits {
            Bits::Four => Self::Four,
            Bits::Eight => Self::Eight,
        }
    }
}

/// The largest integer that a weight is quantized to in the 16-bit format, [`Width::Sixteen`].
pub(super) const LARGEST: f32 = 8_191.0;

/// The largest integer that a weight or an activation is quantized to with [`Width::Byte`].
pub(super) const LARGEST_BYTE: f32 = 127.0;

/// Returns the quantization step for a block whose largest magnitude is `most`. The step is a power
/// of two, so a bf16 weight is represented exactly if its exponent is within five of the block's
/// largest exponent.
fn step(most: f32) -> f32 {
    let exponent = (most.to_bits() >> 23).clamp(13, 254);
    let step = f32::from_bits((exponent - 12) << 23);
    if most / step > LARGEST {
        2.0 * step
    } else {
        step
    }
}

/// The number of cache lines that one packed block (32 rows by 16 columns of quantized weights)
/// takes.
pub(super) const fn block_lines(bits: Width) -> usize {
    match bits {
        Width::Four => 5,
        Width::Eight | Width::Byte => 9,
        Width::Sixteen => 17,
    }
}

/// Packs the transpose of an already quantized `[columns, inner]` matrix, without requantizing it.
pub(super) fn pack(w: &Blocks) -> Vec<Line> {
    let bits = Width::from(w.bits);
    let (size, blocks) = (block_lines(bits), w.inner / BLOCK);
    let mut lines: Vec<Line> = zeros(w.rows.div_ceil(LANES) * blocks * size);
    thread_pool::for_each_chunk(&mut lines, blocks * size, |panel, lines| {
        let first = panel * LANES;
        for column in first..w.rows.min(first + LANES) {
            let lane = column - first;
            for (b, lines) in lines.chunks_exact_mut(size).enumerate() {
                let at = column * blocks + b;
                for (i, scale) in w.scales[at].iter().enumerate() {
                    let (word, below) = place_of_scale(i, lane);
                    lines[0].0[word] |= u32::from(scale.to_bits()) << below;
                }
                let levels = &w.levels[at * BLOCK..(at + 1) * BLOCK];
                for (k, level) in levels.iter().enumerate() {
                    let (line, word, below) = place(bits, k, lane);
                    lines[line].0[word] |= u32::from(*level as u8) << below;
                }
            }
        }
    });
    lines
}

/// Dequantizes the first `out.len()` weights of a column in a block.
pub(super) fn column(bits: Width, block: &[Line], lane: usize, out: &mut [f32]) {
    let [d, m] = scales(bits, block, lane);
    for (k, out) in out.iter_mut().enumerate() {
        *out = d.mul_add(f32::from(level(bits, block, k, lane)), m);
    }
}

/// Dequantizes the first or the second 16 rows of a block.
#[inline(always)]
pub(super) fn read_half(bits: Width, block: &[Line], half: usize, out: &mut HalfTile) {
    // Dispatch on the bit width, so that it is a constant in each branch and the compiler can
    // vectorize the loop.
    match bits {
        Width::Four => read_half_of(Width::Four, block, half, out),
        Width::Eight => read_half_of(Width::Eight, block, half, out),
        Width::Sixteen => read_half_of(Width::Sixteen, block, half, out),
        Width::Byte => read_half_of(Width::Byte, block, half, out),
    }
}

#[inline(always)]
fn read_half_of(bits: Width, block: &[Line], half: usize, out: &mut HalfTile) {
    let (mut d, mut m) = ([0f32; LANES], [0f32; LANES]);
    for lane in 0..LANES {
        [d[lane], m[lane]] = scales(bits, block, lane);
    }
    for (k, row) in out.iter_mut().enumerate() {
        for (lane, out) in row.iter_mut().enumerate() {
            let level = level(bits, block, half * PAIRS + k, lane);
            *out = d[lane].mul_add(f32::from(level), m[lane]);
        }
    }
}

/// Returns the largest magnitude in each column of a tile.
#[inline(always)]
fn magnitudes<V: Lanes>(tile: &Tile) -> [f32; LANES] {
    let mut most = V::splat(0.0);
    for row in tile {
        most = vector::<V>(&row.map(f32::abs)).max(most);
    }
    most.array()
}

/// Without explicit vectors, the compiler vectorizes the loops over a tile along its columns, which is
/// several times slower.
#[inline(always)]
fn vector<V: Lanes>(row: &[f32; LANES]) -> V {
    // SAFETY: the array has sixteen floats.
    unsafe { V::load(row.as_ptr()) }
}

/// Quantizes a tile of float weights to [`Width::Byte`], and writes it as a packed block.
#[inline(always)]
pub(super) fn round_block_to_bytes<V: Lanes>(tile: &Tile, block: &mut [Line]) {
    // The lower limit keeps the inverse finite for a column of zeros.
    let steps = magnitudes::<V>(tile).map(|most| most.max(1e-30) / LARGEST_BYTE);
    let inverse = steps.map(|step| 1.0 / step);
    block[0].0 = steps.map(f32::to_bits);
    for (i, line) in block[1..].iter_mut().enumerate() {
        for (lane, word) in line.0.iter_mut().enumerate() {
            let byte = |k: usize| whole(tile[k][lane] * inverse[lane]).wrapping_add(128) & 0xff;
            let k = 2 * i;
            *word = byte(k) | byte(k + 1) << 8 | byte(k + PAIRS) << 16 | byte(k + PAIRS + 1) << 24;
        }
    }
}

/// Quantizes a tile of float weights to 16-bit integers, and writes it as a packed block.
#[inline(always)]
pub(super) fn round_block<V: Lanes>(tile: &Tile, block: &mut [Line]) {
    let steps = magnitudes::<V>(tile).map(step);
    let inverse = vector::<V>(&steps.map(|step| 1.0 / step));
    block[0].0 = steps.map(f32::to_bits);
    let (low, high) = tile.split_at(PAIRS);
    for ((line, low), high) in block[1..].iter_mut().zip(low).zip(high) {
        let low = vector::<V>(low).mul(inverse).array();
        let high = vector::<V>(high).mul(inverse).array();
        for (lane, pair) in line.0.iter_mut().enumerate() {
            *pair = whole(low[lane]) & 0xffff | whole(high[lane]) << 16;
        }
    }
}

/// Rounds x to the nearest integer, with ties to even. x must be below 2^22.
#[inline(always)]
pub(super) fn whole(x: f32) -> u32 {
    // Adding this constant, 1.5 * 2^23, leaves the rounded integer in the float's low bits.
    const ROUND: f32 = 12_582_912.0;
    (x + ROUND).to_bits().wrapping_sub(ROUND.to_bits())
}

/// Returns the scale d and the offset m of a column in a block.
#[inline(always)]
fn scales(bits: Width, block: &[Line], lane: usize) -> [f32; 2] {
    let scales = &block[0].0;
    if matches!(bits, Width::Sixteen | Width::Byte) {
        return [f32::from_bits(scales[lane]), 0.0];
    }
    [0, 1].map(|i| {
        let (word, below) = place_of_scale(i, lane);
        f16::from_bits((scales[word] >> below) as u16).to_f32()
    })
}

/// Locates a column's quantization scale (`i` is 0) or offset (`i` is 1) in a block's first cache
/// line. Returns (word index, bit offset).
#[inline(always)]
fn place_of_scale(i: usize, lane: usize) -> (usize, usize) {
    (8 * i + lane / 2, 16 * (lane % 2))
}

/// Locates the quantized weight at row `k` and column `lane` of a block. Returns (cache line, word
/// index, bit offset).
#[inline(always)]
fn place(bits: Width, k: usize, lane: usize) -> (usize, usize, usize) {
    let (pair, half) = (k % PAIRS, k / PAIRS);
    match bits {
        Width::Four => (1 + pair / 4, lane, 4 * (pair % 4) + 16 * half),
        Width::Eight => {
            let below = 16 * (lane % 2) + 8 * half;
            (1 + pair / 2, 8 * (pair % 2) + lane / 2, below)
        }
        Width::Sixteen => (1 + pair, lane, 16 * half),
        Width::Byte => (1 + pair / 2, lane, 8 * (pair % 2) + 16 * half),
    }
}

#[inline(always)]
fn level(bits: Width, block: &[Line], k: usize, lane: usize) -> i16 {
    let (line, word, below) = place(bits, k, lane);
    let word = block[line].0[word] >> below;
    match bits {
        Width::Four => (word & 15) as i16,
        Width::Eight => i16::from(word as i8),
        Width::Sixteen => word as i16,
        Width::Byte => (word & 0xff) as i16 - 128,
    }
}
