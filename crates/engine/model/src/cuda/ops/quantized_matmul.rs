//! Matmuls with block-quantized weights, and their dequantization.

use tina_model_files::Result;

use crate::{
    cuda::driver::{Gpu, Launch, Work},
    kernels::blocks::{BLOCK, Bits},
};

/// The number of thread blocks needed to keep a large GPU busy. If a matmul would launch fewer, the
/// four warps of each block split the columns between them.
const ENOUGH_BLOCKS: usize = 256;
/// The number of rows in a tile of weights, which has [`BLOCK`] columns.
pub(crate) const QUANT_ROWS: usize = 16;

kernel_structs! {
    QuantizedMatrix in "quantized.cuh" { quants: u64, scales: u64, out_features: i32, in_features: i32 }
    /// The launcher chooses `warps_per_tile`.
    QuantizedMatmulArgs in "quantized_matmul.cu" {
        x: u64, lora_b: u64, residual: u64, y: u64, rows: i32, lora_cols: i32, is_f32: i32, warps_per_tile: i32,
    }
}

kernels! {
    "quantized_matmul.cu";
    QuantizedMatmul for [
        "quantized_matmul_m16_q4", "quantized_matmul_m16_q8", "quantized_matmul_m64_q4", "quantized_matmul_m64_q8",
    ] { w: QuantizedMatrix, args: QuantizedMatmulArgs }
    Dequantize for ["dequantize_q4", "dequantize_q8"] { w: QuantizedMatrix, dst: u64, stride: i32, first: i32 }
}

pub(super) fn kernel_name(stem: &str, bits: Bits) -> String {
    match bits {
        Bits::Four => format!("{stem}_q4"),
        Bits::Eight => format!("{stem}_q8"),
    }
}

impl QuantizedMatrix {
    /// The size of some rows, with their scales.
    pub(super) fn bytes(&self, bits: Bits, rows: usize) -> usize {
        let block_bytes = match bits {
            Bits::Four => BLOCK / 2 + 4,
            Bits::Eight => BLOCK + 2,
        };
        rows * self.in_features as usize / BLOCK * block_bytes
    }
}

impl QuantizedMatmul {
    pub(crate) fn launch(mut self, gpu: &Gpu, bits: Bits) -> Result<()> {
        let rows = self.args.rows as usize;
        let inputs = (self.w.in_features + self.args.lora_cols) as usize;
        let outputs = self.w.out_features as usize;
        let block_m = if rows <= 32 { 16 } else { 64 };
        let groups = rows.div_ceil(block_m);
        let has_enough = groups * outputs.div_ceil(4 * QUANT_ROWS) >= ENOUGH_BLOCKS;
        let warps_per_tile = if has_enough { 1 } else { 4 };
        self.args.warps_per_tile = warps_per_tile as i32;

        let output_size = if self.args.is_f32 == 0 { 2 } else { 4 };
        let work = Work {
            bytes: self.w.bytes(bits, outputs) + rows * (2 * inputs + output_size * outputs),
            flops: 2 * rows * inputs * outputs,
        };
        let grid = [groups, outputs.div_ceil(4 * QUANT_ROWS / warps_per_tile), 1];
        let kernel = kernel_name(&format!("quantized_matmul_m{block_m}"), bits);
        gpu.launch(&kernel, &self, Launch::new(grid, 128, work))
    }
}

impl Dequantize {
    pub(crate) fn launch(&self, gpu: &Gpu, bits: Bits, rows: usize) -> Result<()> {
        let columns = self.w.in_features as usize;
        let work = Work::bytes(self.w.bytes(bits, rows) + 2 * rows * columns);
        let grid = [columns.div_ceil(8 * BLOCK), rows.div_ceil(QUANT_ROWS), 1];
        gpu.launch(
            &kernel_name("dequantize", bits),
            self,
            Launch::new(grid, 256, work),
        )
    }
}
