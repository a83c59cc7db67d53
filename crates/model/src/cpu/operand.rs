//! The inputs of matmuls. An input is converted once for all the matmuls that read it.

use half::bf16;

use crate::kernels::{
    bf16::to_bf16,
    matmul::{MatmulInput, Packed, TiledRows, WeightFormat, matmul_scaled, matmul_scaled_tiles},
    memory::resize_buffer,
};

/// The input of a matmul, both in f32 and in the form that the kernel reads.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a> {
    pub(super) wide: &'a [f32],
    pub(crate) rows: MatmulInput<'a>,
}

impl Operand<'_> {
    /// Computes `out = scale · x · factor` for a LoRA factor, on the matrix unit if the model uses it.
    pub(super) fn multiply_by(self, factor: &Packed, out: &mut [f32], scale: f32) {
        match self.rows {
            MatmulInput::Tiles(tiles) => matmul_scaled_tiles(tiles, factor, out, scale),
            _ => matmul_scaled(self.wide, factor, out, scale),
        }
    }
}

/// The memory for a converted input. A model uses at most one of the two buffers.
#[derive(Debug, Default)]
pub(crate) struct OperandBuffer {
    half: Vec<bf16>,
    tiles: TiledRows,
}

impl OperandBuffer {
    /// Converts `wide`, `[rows, width]`, for weights of the given format.
    pub(super) fn convert<'a>(
        &'a mut self,
        format: WeightFormat,
        wide: &'a [f32],
        width: usize,
    ) -> Operand<'a> {
        if let Some(half) = self.bf16_rows(format, wide.len()) {
            to_bf16(wide, half);
        }
        self.finish(format, wide, width)
    }

    /// Returns room for `len` values if the format reads rows of bf16. The kernel that computes the
    /// input fills it in the same pass, before [`Self::finish`] is called.
    pub(super) fn bf16_rows(&mut self, format: WeightFormat, len: usize) -> Option<&mut [bf16]> {
        if format != WeightFormat::Bf16 {
            return None;
        }
        resize_buffer(&mut self.half, len);
        Some(&mut self.half)
    }

    /// Does the same as [`Self::convert`], after [`Self::bf16_rows`] has been filled.
    pub(super) fn finish<'a>(
        &'a mut self,
        format: WeightFormat,
        wide: &'a [f32],
        width: usize,
    ) -> Operand<'a> {
        let rows = match format {
            WeightFormat::F32 | WeightFormat::Blocks | WeightFormat::Int8 => MatmulInput::F32(wide),
            WeightFormat::Bf16 => MatmulInput::Bf16(&self.half),
            WeightFormat::Amx => {
                self.tiles.fill(MatmulInput::F32(wide), width);
                MatmulInput::Tiles(&self.tiles)
            }
        };
        Operand { wide, rows }
    }
}
