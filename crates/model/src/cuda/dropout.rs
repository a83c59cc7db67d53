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

/// The number of columns that one thread block of the `dropout` kernel handles.
const COLUMNS: usize = 1024;

#[derive(Debug)]
pub(super) struct CudaDropout {
    dropout: Dropout,
    keys: Buffer<u64>,
    /// The address of a buffer for x after dropout, `[rows, in_features]`.
    pub(super) rows: u64,
}

/// A kernel argument with the same layout as the CUDA struct `DropoutMask` in `dropout.cu`.
#[repr(C)]
struct DropoutMask {
    keys: u64,
    seed: u64,
    threshold: u32,
    scale: f32,
}

// SAFETY: `DropoutMask` is `repr(C)`, with the same fields in the same order as `DropoutMask` in `dropout.cu`.
unsafe impl Argument for DropoutMask {}

/// The address and row stride of a matrix.
#[derive(Clone, Copy)]
pub(super) struct StridedRows {
    at: u64,
    stride: usize,
}

impl StridedRows {
    pub(super) fn new(at: u64, stride: usize) -> Self {
        Self { at, stride }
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

    /// Applies a module's dropout mask to `in_features` columns of `from`, and writes the result to `to`.
    /// If `adds` is true, the result is added to `to` instead.
    pub(super) fn run(
        &self,
        gpu: &Gpu,
        layer: usize,
        pair: &PairLayout,
        [from, to]: [StridedRows; 2],
        in_features: usize,
        adds: bool,
    ) -> Result<()> {
        let drops = DropMask::new(self.dropout, &[], layer, pair.module as usize);
        let mask = DropoutMask {
            keys: self.keys.at(0),
            seed: drops.seed,
            threshold: drops.threshold,
            scale: drops.keep_scale,
        };
        let [src_stride, dst_stride] = [from, to].map(|rows| rows.stride as i32);
        let arguments: [&dyn Argument; 7] = [
            &from.at,
            &src_stride,
            &to.at,
            &dst_stride,
            &mask,
            &(in_features as i32),
            &i32::from(adds),
        ];
        let grid = [self.keys.len(), in_features.div_ceil(COLUMNS), 1];
        gpu.launch("dropout", grid, 128, &arguments)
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
        let in_features = layer.linears[which].in_features;
        let (a, lora_cols) = self.lora_a(layer, which);
        let rows = [
            StridedRows::new(x, in_features + lora_cols),
            StridedRows::new(drops.rows, in_features),
        ];
        drops.run(self.gpu, layer.index, pair, rows, in_features, false)?;
        let shape = MatmulShape {
            rows: self.step.rows,
            in_features,
            out_features: pair.rank,
            strides: [in_features, in_features, in_features + lora_cols],
            transposed: [false; 2],
            out: OutputMode::Bf16,
        };
        let a = bf16_at(a, pair.column * in_features);
        let operands = MatmulOperands::new(a, drops.rows, bf16_at(x, in_features + pair.column));
        self.matmuls.run(self.gpu, shape, operands)
    }
}
