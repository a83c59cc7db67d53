//! The inputs of matmuls. An input is converted once for all the matmuls that read it.

use half::bf16;

use crate::kernels::{
    bf16::to_bf16,
    matmul::{
        Epilogue, MatmulInput, Packed, Projection, TiledRows, WeightFormat, matmul_scaled_tiles,
        project_all,
    },
    memory::resize_buffer,
};

/// The input of a matmul, both in f32 and in the form that the kernel reads.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a> {
    pub(super) wide: &'a [f32],
    pub(crate) rows: MatmulInput<'a>,
}

impl Operand<'_> {
    /// Computes `out = scale · x · factor` for some LoRA factors and their outputs, on the matrix unit
    /// if the model uses it.
    pub(super) fn multiply_by(self, factors: Vec<(&Packed, &mut [f32])>, scale: f32) {
        if let MatmulInput::Tiles(tiles) = self.rows {
            for (factor, out) in factors {
                matmul_scaled_tiles(tiles, factor, out, scale);
            }
            return;
        }

        let mut projections = Vec::with_capacity(factors.len());
        for (w, out) in factors {
            let epilogue = Epilogue::default();
            projections.push(Projection { w, out, epilogue });
        }
        project_all(MatmulInput::F32(self.wide), &mut projections, scale);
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
