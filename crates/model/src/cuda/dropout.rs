//! LoRA dropout on a GPU. Each module has its own mask, so x Aᵀ needs a separate matmul for each
//! module.

use super::{
    CudaLayer,
    backward::bf16_at,
    gpu::{Argument, Buffer, Gpu},
    matmul::{MatmulOperands, MatmulShape, OutputMode},
    sampling::CudaPass,
    weights::PairLayout,
};
use crate::dropout::{DropMask, Dropout};
use tina_model_files::Result;

/// The number of columns that one thread block of the `drop` kernel handles.
const COLUMNS: usize = 1024;

#[derive(Debug)]
pub(super) struct CudaDropout {
    dropout: Dropout,
    keys: Buffer<u64>,
    /// The address of a buffer for x after dropout, `[rows, inner]`.
    pub(super) rows: u64,
}

/// A kernel argument with the same layout as the CUDA struct `Mask` in `drop.cu`.
#[repr(C)]
struct Mask {
    keys: u64,
    seed: u64,
    threshold: u32,
    scale: f32,
}

// SAFETY: `Mask` is `repr(C)`, with the same fields in the same order as `Mask` in `drop.cu`.
unsafe impl Argument for Mask {}

/// The address and row stride of a matrix.
#[derive(Clone, Copy)]
pub(super) struct StridedRows {
    at: u64,
    pitch: usize,
}

impl StridedRows {
    pub(super) fn new(at: u64, pitch: usize) -> Self {
        Self { at, pitch }
    }
}

impl CudaDropout {
    pub(super) fn new(gpu: &Gpu, dropout: Dropout, keys: &[u64], rows: u64) -> Result<Self> {
        let keys = Buffer::from_slice(gpu, keys)?;
        Ok(Self {
            dropout,
            keys,
            rows,
        })
    }

    /// Applies a module's dropout mask to `inner` columns of `from`, and writes the result to `to`.
    /// If `adds` is true, the result is added to `to` instead.
    pub(super) fn run(
        &self,
        gpu: &Gpu,
        layer: usize,
        pair: &PairLayout,
        [from, to]: [StridedRows; 2],
        inner: usize,
        adds: bool,
    ) -> Result<()> {
        let drops = DropMask::new(self.dropout, &[], layer, pair.module as usize);
        let mask = Mask {
            keys: self.keys.at(0),
            seed: drops.seed,
            threshold: drops.threshold,
            scale: drops.keep_scale,
        };
        let [from_pitch, to_pitch] = [from, to].map(|rows| rows.pitch as i32);
        let arguments: [&dyn Argument; 7] = [
            &from.at,
            &from_pitch,
            &to.at,
            &to_pitch,
            &mask,
            &(inner as i32),
            &i32::from(adds),
        ];
        let grid = [self.keys.len(), inner.div_ceil(COLUMNS), 1];
        gpu.launch("drop", grid, 128, &arguments)
    }
}

impl CudaPass<'_> {
    /// If the pass uses dropout, recomputes the LoRA down-projection: the columns after each row of
    /// x then hold `dropout(x) Aᵀ` instead of `x Aᵀ`.
    pub(super) fn apply_lora_dropout(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        x: u64,
    ) -> Result<()> {
        let Some((drops, adapter)) = self.dropout.zip(self.adapter) else {
            return Ok(());
        };
        for pair in adapter.pairs(layer.index, which) {
            self.apply_pair_dropout(drops, layer, which, pair, x)?;
        }
        Ok(())
    }

    /// Computes `dropout(x) Aᵀ` for one LoRA pair, and leaves `dropout(x)` in `drops.rows`.
    pub(super) fn apply_pair_dropout(
        &mut self,
        drops: &CudaDropout,
        layer: &CudaLayer,
        which: usize,
        pair: &PairLayout,
        x: u64,
    ) -> Result<()> {
        let inner = layer.linears[which].inner;
        let (a, lora_cols) = self.lora_a(layer, which);
        let rows = [
            StridedRows::new(x, inner + lora_cols),
            StridedRows::new(drops.rows, inner),
        ];
        drops.run(self.gpu, layer.index, pair, rows, inner, false)?;
        let shape = MatmulShape {
            rows: self.step.rows,
            inner,
            outer: pair.rank,
            pitches: [inner, inner, inner + lora_cols],
            transposed: [false; 2],
            out: OutputMode::Bf16,
        };
        let a = bf16_at(a, pair.column * inner);
        let operands = MatmulOperands::new(a, drops.rows, bf16_at(x, inner + pair.column));
        self.matmuls.run(self.gpu, shape, operands)
    }
}
