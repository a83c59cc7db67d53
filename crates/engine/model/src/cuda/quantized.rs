//! Block-quantized frozen weights on the GPU (4-bit and 8-bit weight quantization).
//!
//! Sampling dequantizes the weights in registers, so it reads few bytes. For the many rows of a
//! training pass, a matrix is first dequantized to bf16 in memory and then multiplied by cuBLASLt.
//! Both paths accumulate the same numbers in f32.

use half::{bf16, f16};

use super::{
    CudaLayer, CudaLinear,
    driver::{Buffer, Gpu, address, resize_buffer},
    ops::matmul::{Matmuls, OutputMode},
    ops::{
        copy::copy_columns,
        embedding::QuantizedEmbedding,
        quantized_matmul::{
            Dequantize, QUANT_ROWS, QuantizedMatmul, QuantizedMatmulArgs, QuantizedMatrix,
        },
    },
    weights::CudaWeights,
};
use crate::kernels::{
    blocks::{BLOCK, Bits, Blocks},
    thread_pool,
};
use tina_model_files::Result;

/// The maximum number of rows for which a training pass dequantizes weights in registers. That
/// kernel repeats the dequantization for every 64 rows, so cuBLASLt is faster for larger passes.
pub(super) const MAX_FUSED_DEQUANT_ROWS: usize = 256;
/// The number of threads that share a tile.
const LANES: usize = 32;

/// A block-quantized matrix W `[out_features, in_features]`.
#[derive(Debug)]
pub(super) struct QuantizedWeights {
    /// The quantized values, in the layout that `quantized.cuh` describes.
    quants: Buffer<u32>,
    scales: Buffer<u32>,
    pub(super) bits: Bits,
    out_features: usize,
    in_features: usize,
    /// The loaded adapter's B matrix multiplied by the LoRA scale, `[out_features, lora_cols]`.
    pub(super) b: Option<Buffer<bf16>>,
}

impl QuantizedWeights {
    /// Uploads matrices that have the same input, concatenated along the output dimension.
    pub(super) fn new(gpu: &Gpu, parts: &[&Blocks]) -> Result<Self> {
        let [first, ..] = parts else {
            unreachable!("a matrix has at least one part");
        };
        let all = Blocks {
            rows: parts.iter().map(|part| part.rows).sum(),
            inner: first.inner,
            bits: first.bits,
            scales: parts.iter().flat_map(|p| &p.scales).copied().collect(),
            levels: parts.iter().flat_map(|p| &p.levels).copied().collect(),
        };
        Ok(Self {
            quants: Buffer::from_slice(gpu, &pack_quants(&all))?,
            scales: Buffer::from_slice(gpu, &pack_scales(&all))?,
            bits: all.bits,
            out_features: all.rows,
            in_features: all.inner,
            b: None,
        })
    }

    fn stored(&self) -> QuantizedMatrix {
        QuantizedMatrix {
            quants: self.quants.at(0),
            scales: self.scales.at(0),
            out_features: self.out_features as i32,
            in_features: self.in_features as i32,
        }
    }

    /// Computes `y = x [W, s B]ᵀ`, a quantized matmul with fused LoRA. `x`, `residual` and `y` are
    /// the GPU addresses of the input `[rows, in_features + lora_cols]`, the residual to add, and the
    /// output.
    pub(super) fn matmul(
        &self,
        gpu: &Gpu,
        (rows, lora_cols): (usize, usize),
        [x, residual, y]: [u64; 3],
        out: OutputMode,
    ) -> Result<()> {
        let args = QuantizedMatmulArgs {
            x,
            lora_b: address(&self.b),
            residual: if out == OutputMode::AccumulateF32 {
                residual
            } else {
                0
            },
            y,
            rows: rows as i32,
            lora_cols: lora_cols as i32,
            is_f32: i32::from(out != OutputMode::Bf16),
            ..QuantizedMatmulArgs::default()
        };
        QuantizedMatmul {
            w: self.stored(),
            args,
        }
        .launch(gpu, self.bits)
    }

    /// Dequantizes `rows` rows of the weights with fused LoRA, `[W, s B]`, and writes them in bf16
    /// to the address `to`. The starting row `first` must be a multiple of [`QUANT_ROWS`].
    pub(super) fn dequantize(
        &self,
        gpu: &Gpu,
        (first, rows): (usize, usize),
        lora_cols: usize,
        to: u64,
    ) -> Result<()> {
        let stride = self.in_features + lora_cols;
        Dequantize {
            w: self.stored(),
            dst: to,
            stride: stride as i32,
            first: (first / QUANT_ROWS) as i32,
        }
        .launch(gpu, self.bits, rows)?;
        if lora_cols > 0 {
            let size = size_of::<bf16>() as u64;
            let from = address(&self.b) + (first * lora_cols) as u64 * size;
            let to = to + self.in_features as u64 * size;
            copy_columns(gpu, (from, lora_cols), (to, stride), lora_cols, rows)?;
        }
        Ok(())
    }

    /// Looks up `tokens` in this embedding table, and writes h `[rows, in_features]`.
    pub(super) fn embed(
        &self,
        gpu: &Gpu,
        rows: usize,
        [tokens, h]: [u64; 2],
        scale: f32,
    ) -> Result<()> {
        QuantizedEmbedding {
            tokens,
            w: self.stored(),
            h,
            scale,
        }
        .launch(gpu, self.bits, rows)
    }
}

/// Methods that dequantize weights to bf16 for cuBLASLt.
impl Matmuls {
    /// Allocates the buffer for dequantizing the largest quantized matrix of `layers`, with up to
    /// `lora_cols` LoRA columns. This method must not be called while any CUDA graph exists,
    /// because graphs hold the buffer's address.
    pub(super) fn reserve(
        &mut self,
        gpu: &Gpu,
        layers: &[CudaLayer],
        lora_cols: usize,
    ) -> Result<()> {
        let all = layers.iter().flat_map(|layer| &layer.linears);
        let blocks = all.filter(|linear| matches!(linear.weights, CudaWeights::Blocks(_)));
        let largest = blocks
            .map(|linear| linear.out_features * (linear.in_features + lora_cols))
            .max();
        resize_buffer(gpu, &mut self.dequantized, largest.unwrap_or(0))?;
        Ok(())
    }

    /// How many rows of `[W, s B]` can be dequantized at once. A decoder layer's matrix fits
    /// completely, but the LM head may need several chunks.
    pub(super) fn rows_per_chunk(&self, linear: &CudaLinear, lora_cols: usize) -> usize {
        let room =
            self.dequantized.as_ref().map_or(0, Buffer::len) / (linear.in_features + lora_cols);
        match linear.weights {
            CudaWeights::Blocks(_) if room < linear.out_features => room / QUANT_ROWS * QUANT_ROWS,
            _ => linear.out_features,
        }
    }

    /// Returns the GPU address and row stride of `count` bf16 rows of the weights with fused LoRA,
    /// `[W, s B]`, starting at row `first`. The address is valid until the next call.
    pub(super) fn bf16_weights(
        &self,
        gpu: &Gpu,
        linear: &CudaLinear,
        (first, count): (usize, usize),
        lora_cols: usize,
    ) -> Result<(u64, usize)> {
        match &linear.weights {
            CudaWeights::Bf16 { values, room } => {
                let stride = linear.in_features + room;
                Ok((values.at(first * stride), stride))
            }
            CudaWeights::Blocks(blocks) => {
                let at = address(&self.dequantized);
                blocks.dequantize(gpu, (first, count), lora_cols, at)?;
                Ok((at, linear.in_features + lora_cols))
            }
        }
    }
}

/// Packs the quantized values by tile, as `quantized.cuh` describes. 8-bit values are offset by 128.
fn pack_quants(blocks: &Blocks) -> Vec<u32> {
    let (bits, zero) = match blocks.bits {
        Bits::Four => (4, 0),
        Bits::Eight => (8, 128),
    };
    let (in_word, words) = (32 / bits, bits / 2);
    let row_of_tiles = blocks.inner / BLOCK * LANES * words;
    let mut packed = vec![0; blocks.rows.div_ceil(QUANT_ROWS) * row_of_tiles];
    thread_pool::for_each_chunk(&mut packed, row_of_tiles, |tile_row, packed| {
        for (index, word) in packed.iter_mut().enumerate() {
            let (tile, lane) = (index / words / LANES, index / words % LANES);
            for k in 0..in_word {
                let at = index % words * in_word + k;
                let row = tile_row * QUANT_ROWS + lane / 4 + at / 8 * 8;
                let column = tile * BLOCK + 8 * (lane % 4) + at % 8;
                // Padding rows after the last row have a scale of 0, so their values don't matter.
                let quant = blocks.levels.get(row * blocks.inner + column);
                let quant = quant.map_or(0, |quant| i32::from(*quant) + zero) as u32;
                *word |= quant << (k * bits);
            }
        }
    });
    packed
}

/// Packs the quantization scales by tile of 16 rows. For each g in 0..8, one 32-bit word holds the
/// f16 scales of rows g and g + 8. For 4-bit weights, a second word with the offsets of these two
/// rows follows it.
fn pack_scales(blocks: &Blocks) -> Vec<u32> {
    let numbers = match blocks.bits {
        Bits::Four => 2,
        Bits::Eight => 1,
    };
    let in_row = blocks.inner / BLOCK;
    let scale = |row: usize, tile: usize, number: usize| {
        let own = blocks.scales.get(row * in_row + tile);
        u32::from(own.map_or(f16::ZERO, |own| own[number]).to_bits())
    };
    let tiles = (0..blocks.rows.div_ceil(QUANT_ROWS))
        .flat_map(|tile_row| (0..in_row).map(move |tile| (tile_row, tile)));
    let pairs = tiles.flat_map(|(tile_row, tile)| {
        (0..QUANT_ROWS / 2).map(move |g| (tile_row * QUANT_ROWS + g, tile))
    });
    let words = pairs.flat_map(|(row, tile)| (0..numbers).map(move |number| (row, tile, number)));
    words
        .map(|(row, tile, number)| scale(row, tile, number) | scale(row + 8, tile, number) << 16)
        .collect()
}
