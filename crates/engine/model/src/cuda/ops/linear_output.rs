//! Completes a linear layer after `sliced_matmul`.

use tina_model_files::{Result, config::Activation};

use crate::cuda::driver::{Gpu, Launch, Work};

/// A thread block handles this many columns, and this many rows at a time.
const BLOCK_COLUMNS: usize = 128;
const GROUP_ROWS: usize = 8;
/// Every block reads its own part of B, so more blocks than a large GPU runs at once would only add reads.
const MAX_BLOCKS: usize = 396;
/// Each partial sum of h² covers this many columns.
pub(crate) const SQUARE_COLUMNS: usize = 16;

kernel_structs! {
    Slices in "linear_output.cu" {
        y: u64, lora_b: u64, squares: u64, slices: i32, rows: i32, in_features: i32, out_features: i32,
        lora_cols: i32, b_stride: i32, eps: f32,
    }
}

kernels! {
    "linear_output.cu";
    LinearOutput for ["linear_output"] { input: Slices, y: u64 }
    LinearOutputResidual for ["linear_output_residual"] { input: Slices, h: u64, norm: u64, x: u64, squares: u64 }
    LinearOutputGated for ["linear_output_silu", "linear_output_gelu"] { input: Slices, gate_cols: i32, x: u64 }
}

impl Slices {
    /// Describes the launch of a kernel that moves `bytes_per_column` for each of a row's `columns`.
    fn launch(&self, columns: i32, bytes_per_column: usize) -> Launch {
        let rows = self.rows as usize;
        let columns = columns as usize;
        let outputs = self.out_features as usize;
        let lora_cols = self.lora_cols as usize;
        let work = Work {
            bytes: rows * (4 * self.slices as usize * outputs + bytes_per_column * columns)
                + 2 * outputs * lora_cols,
            flops: 2 * rows * outputs * lora_cols,
        };

        let across = columns.div_ceil(BLOCK_COLUMNS);
        let down = rows.div_ceil(GROUP_ROWS).min((MAX_BLOCKS / across).max(1));
        let shared_bytes = GROUP_ROWS * (size_of::<f32>() + 2 * (lora_cols + 16));
        Launch::new([across, down, 1], 256, work)
            .with_shared_bytes(shared_bytes)
            .starting_early()
    }
}

impl LinearOutput {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch(
            "linear_output",
            self,
            self.input.launch(self.input.out_features, 4),
        )
    }
}

impl LinearOutputResidual {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch(
            "linear_output_residual",
            self,
            self.input.launch(self.input.out_features, 10),
        )
    }
}

impl LinearOutputGated {
    pub(crate) fn launch(&self, gpu: &Gpu, activation: Activation) -> Result<()> {
        let kernel = match activation {
            Activation::Silu => "linear_output_silu",
            Activation::Gelu => "linear_output_gelu",
        };
        gpu.launch(
            kernel,
            self,
            self.input.launch(self.input.out_features / 2, 2),
        )
    }
}
