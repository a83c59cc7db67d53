//! The input side of a LoRA layer's backward pass.

use tina_model_files::Result;

use super::linear_input::LoraDropout;
use crate::cuda::driver::{Gpu, Launch, Work};

/// A thread block handles this many rows and columns.
const BLOCK_SIDE: usize = 64;

kernel_structs! {
    LoraBackwardArgs in "lora_backward.cuh" {
        dx: u64, lora_a: u64, masked_x: u64, rows: i32, in_features: i32, lora_cols: i32, dropout: LoraDropout,
    }
}

kernels! {
    "lora_backward.cu";
    LoraDropoutBackward for ["lora_dropout_backward"] { x: u64, args: LoraBackwardArgs }
}

impl LoraBackwardArgs {
    /// Describes the launch of a kernel that moves `bytes_per_element`, besides the masked inputs.
    pub(super) fn launch(&self, bytes_per_element: usize) -> Launch {
        let rows = self.rows as usize;
        let columns = self.in_features as usize;
        let work = Work {
            bytes: (bytes_per_element + 2 * self.dropout.modules as usize) * rows * columns,
            flops: 2 * rows * columns * self.lora_cols as usize,
        };
        let grid = [columns / BLOCK_SIDE, rows.div_ceil(BLOCK_SIDE), 1];
        Launch::new(grid, 128, work)
    }
}

impl LoraDropoutBackward {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("lora_dropout_backward", self, self.args.launch(6))
    }
}
