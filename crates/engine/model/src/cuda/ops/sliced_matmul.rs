//! The batch-invariant matmul of sampling.

use tina_model_files::Result;

use crate::cuda::driver::{Gpu, Launch, Target, Work};

/// A thread block computes this many outputs, and takes this many inputs at a time.
const BLOCK_OUTPUTS: usize = 128;
const TILE_WIDTH: usize = 64;
/// A large GPU has about this many SMs. Slices don't depend on the actual GPU, so that all cards of a
/// generation add in the same order.
const ENOUGH_BLOCKS: usize = 132;
/// `linear_output.cu` adds at most this many slices.
const MAX_SLICES: usize = 12;
/// Shorter slices would write more partial sums than they read weights.
const MIN_SLICE_WIDTH: usize = 256;

kernel_structs! {
    SlicedMatmulArgs in "sliced_matmul.cu" {
        x: u64, w: u64, lora_a: u64, y: u64, rows: i32, in_features: i32, out_features: i32, lora_cols: i32,
        w_stride: i32,
    }
}

kernels! {
    "sliced_matmul.cu";
    SlicedMatmul for ["sliced_matmul_32", "sliced_matmul_64", "sliced_matmul_128"] { args: SlicedMatmulArgs }
}

/// The number of slices that gives a matrix enough blocks for a single token.
pub(crate) fn slice_count(in_features: usize, out_features: usize) -> usize {
    let wanted = ENOUGH_BLOCKS / (out_features.div_ceil(BLOCK_OUTPUTS) + 1);
    wanted
        .min(in_features / MIN_SLICE_WIDTH)
        .clamp(1, MAX_SLICES)
}

impl SlicedMatmul {
    pub(crate) fn launch(&self, gpu: &Gpu, slices: usize) -> Result<()> {
        let rows = self.args.rows as usize;
        let inputs = self.args.in_features as usize;
        let outputs = (self.args.out_features + self.args.lora_cols) as usize;
        let tokens = rows.next_power_of_two().clamp(32, 128);

        let budget = match gpu.target() {
            Target::Hopper => 112 << 10,
            Target::Portable => 96 << 10,
        };
        let stage_bytes = 2 * TILE_WIDTH * (BLOCK_OUTPUTS + tokens);
        let stages = (budget / stage_bytes).min((inputs / TILE_WIDTH).div_ceil(slices));
        let work = Work {
            bytes: 2 * inputs * (rows + outputs) + 4 * rows * outputs,
            flops: 2 * rows * inputs * outputs,
        };
        let grid = [
            rows.div_ceil(tokens),
            outputs.div_ceil(BLOCK_OUTPUTS),
            slices,
        ];
        let launch = Launch::new(grid, 256, work).with_shared_bytes(stages * stage_bytes);
        gpu.launch(
            &format!("sliced_matmul_{tokens}"),
            self,
            launch.starting_early(),
        )
    }
}
