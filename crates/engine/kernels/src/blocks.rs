//! Block quantization of weights, as stored in GGUF files. Each row consists of blocks of 32
//! weights, and each block has its own scale.

use half::f16;

use super::{dispatch, memory::filled, thread_pool};

pub const BLOCK: usize = 32;

/// The number of blocks that one task dequantizes.
const TASK: usize = 1024;

/// The bit width of a quantization level, which is the integer that a weight is stored as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bits {
    /// Each weight is stored as a 4-bit integer from 0 to 15.
    Four,
    /// Each weight is stored as an 8-bit integer from −128 to 127.
    Eight,
}

/// A quantized matrix of shape `[rows, inner]`. Each block holds [`BLOCK`] consecutive weights of a
/// row, and has a scale d and an offset m. A weight that is stored as the integer `level` has the
/// value `d·level+m`, rounded once to f32.
#[derive(Clone, Debug)]
pub struct Blocks {
    pub rows: usize,
    /// The number of weights in a row, which is a multiple of [`BLOCK`].
    pub inner: usize,
    pub bits: Bits,
    /// The scale d and the offset m of each block, row by row. m is 0 for 8-bit quantization.
    pub scales: Vec<[f16; 2]>,
    /// The quantized integer value of each weight, in row-major order.
    pub levels: Vec<i8>,
}

/// A ggml quantization format. A block stores its scale d as f16, then its offset m (only in
/// `Q4_1`), and then the quantized integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockFormat {
    /// 4-bit quantization: the stored integer q represents the weight `d·(q−8)`. Each byte holds
    /// two integers, and the low four bits belong to the first half of the block.
    Q4_0,
    /// 4-bit quantization with an offset: the stored integer q represents the weight `d·q+m`. Each
    /// byte holds two integers.
    Q4_1,
    /// 8-bit quantization: the stored integer q represents the weight `d·q`. Each byte holds one
    /// integer.
    Q8_0,
}

impl BlockFormat {
    pub fn bits(self) -> Bits {
        match self {
            Self::Q4_0 | Self::Q4_1 => Bits::Four,
            Self::Q8_0 => Bits::Eight,
        }
    }
}

impl Blocks {
    /// Decodes a quantized matrix that has `rows` rows. Returns `None` if the bytes don't divide
    /// into rows of whole blocks, or if a scale isn't finite.
    pub fn decode(bytes: &[u8], format: BlockFormat, rows: usize) -> Option<Self> {
        let (header, size) = match format {
            BlockFormat::Q4_0 => (2, 2 + BLOCK / 2),
            BlockFormat::Q4_1 => (4, 4 + BLOCK / 2),
            BlockFormat::Q8_0 => (2, 2 + BLOCK),
        };
        let bits = format.bits();
        let count = bytes.len() / size;
        if rows == 0 || !bytes.len().is_multiple_of(size) || !count.is_multiple_of(rows) {
            return None;
        }
        let mut scales = Vec::with_capacity(count);
        let mut levels = Vec::with_capacity(count * BLOCK);
        for block in bytes.chunks_exact(size) {
            let (head, stored) = block.split_at(header);
            let half = |at: usize| f16::from_le_bytes([head[at], head[at + 1]]);
            let d = half(0);
            let m = match format {
                BlockFormat::Q4_1 => half(2),
                // `Q4_0` defines a weight as `d·(q−8)`, which equals `d·q+m` with the offset
                // `m=−8d`. That product is exact in f16.
                BlockFormat::Q4_0 => f16::from_f32(-8.0 * d.to_f32()),
                BlockFormat::Q8_0 => f16::ZERO,
            };
            if !d.is_finite() || !m.is_finite() {
                return None;
            }
            scales.push([d, m]);
            match bits {
                Bits::Four => {
                    levels.extend(stored.iter().map(|pair| (pair & 15) as i8));
                    levels.extend(stored.iter().map(|pair| (pair >> 4) as i8));
                }
                Bits::Eight => levels.extend(stored.iter().map(|level| *level as i8)),
            }
        }
        Some(Self {
            rows,
            inner: count / rows * BLOCK,
            bits,
            scales,
            levels,
        })
    }

    /// Returns the dequantized weight at the row-major index `at`.
    pub fn weight(&self, at: usize) -> f32 {
        let [d, m] = self.scales[at / BLOCK];
        d.to_f32().mul_add(f32::from(self.levels[at]), m.to_f32())
    }

    /// Dequantizes all weights, row by row.
    pub fn values(&self) -> Vec<f32> {
        let mut values = filled(0f32, self.levels.len());
        thread_pool::for_each_chunk(&mut values, TASK * BLOCK, |i, values| {
            let levels = &self.levels[i * TASK * BLOCK..][..values.len()];
            dequantise(&self.scales[i * TASK..], levels, values);
        });
        values
    }
}

dispatch!(
    /// Dequantizes whole blocks.
    fn dequantise(scales: &[[f16; 2]], levels: &[i8], out: &mut [f32]) {
        let (levels, _) = levels.as_chunks::<BLOCK>();
        let (out, _) = out.as_chunks_mut::<BLOCK>();
        for ((levels, out), scale) in levels.iter().zip(out).zip(scales) {
            let [d, m] = scale.map(f16::to_f32);
            for (out, level) in out.iter_mut().zip(levels) {
                *out = d.mul_add(f32::from(*level), m);
            }
        }
    }
);
