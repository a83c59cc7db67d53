//! The input of a linear layer with fused LoRA, which the kernel before the matmul writes.

use std::ops::Range;

use super::bf16_at;
use crate::cuda::driver::{Launch, Work};

/// A thread block that writes a matmul's input handles `BLOCK_ROWS` rows and `BLOCK_COLUMNS` columns.
pub(crate) const BLOCK_ROWS: usize = 16;
pub(crate) const BLOCK_COLUMNS: usize = 256;
/// `q_proj`, `k_proj` and `v_proj` share their input.
pub(crate) const MAX_FUSED_MODULES: usize = 3;

kernel_structs! {
    LinearInput in "linear_input.cuh" {
        x: u64, lora_a: u64, partials: u64, counters: u64, rows: i32, in_features: i32, lora_cols: i32,
        dropout: LoraDropout,
    }
    /// The masks of one fused linear layer.
    LoraDropout in "dropout.cuh" {
        row_keys: u64, seeds: [u64; MAX_FUSED_MODULES], ends: [i32; MAX_FUSED_MODULES], modules: i32,
        threshold: u32, scale: f32,
    }
}

impl LinearInput {
    /// Returns a view of a range of rows. With dropout, it must start at row 0, as the masks do.
    pub(crate) fn part(&self, rows: Range<usize>) -> Self {
        let stride = (self.in_features + self.lora_cols) as usize;
        Self {
            x: bf16_at(self.x, rows.start * stride),
            rows: rows.len() as i32,
            ..*self
        }
    }

    /// Describes the launch of a kernel that reads `bytes_per_element` for each element of x.
    pub(super) fn launch(&self, bytes_per_element: usize) -> Launch {
        let tiles = (self.in_features as usize).div_ceil(BLOCK_COLUMNS);
        self.launch_across(tiles, bytes_per_element)
    }

    /// Like [`Self::launch`], with this many `blocks` for each tile of rows.
    pub(super) fn launch_across(&self, blocks: usize, bytes_per_element: usize) -> Launch {
        let rows = self.rows as usize;
        let columns = self.in_features as usize;
        let lora_cols = self.lora_cols as usize;
        let work = Work {
            bytes: (bytes_per_element + 2) * rows * columns + 2 * lora_cols * (rows + columns),
            flops: 2 * rows * columns * lora_cols,
        };
        Launch::new([blocks, rows.div_ceil(BLOCK_ROWS), 1], 256, work)
    }
}

impl LoraDropout {
    pub(crate) const NO_MODULES: Self = Self {
        row_keys: 0,
        seeds: [0; MAX_FUSED_MODULES],
        ends: [0; MAX_FUSED_MODULES],
        modules: 0,
        threshold: 0,
        scale: 1.0,
    };

    pub(crate) fn is_active(&self) -> bool {
        self.row_keys != 0
    }
}
