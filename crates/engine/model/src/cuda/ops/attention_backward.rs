//! The backward pass of flash attention.

use tina_model_files::Result;

use super::{
    kv_cache::AttentionShape,
    packed_attention::{MAX_PACKED_HEAD_DIM, PACKED_TILE_ROWS},
};
use crate::cuda::driver::{Gpu, Launch, Target, Work};

/// Wider heads have their stages in dynamic shared memory.
const MAX_RESIDENT_HEAD_DIM: usize = 256;

kernel_structs! {
    AttentionBackwardArgs in "attention_backward.cu" {
        q: u64, kv: u64, d_out: u64, lse_delta: u64, positions: u64, stride: i32, heads: i32, kv_heads: i32,
        window: i32,
    }
}

kernels! {
    "attention_backward.cu";
    AttentionBackwardPreprocess for ["attention_backward_preprocess"] {
        lse: u64, out: u64, d_out: u64, lse_delta: u64, stride: i32, heads: i32, head_dim: i32, rows: i32,
    }
    AttentionBackwardDkv for [
        "attention_backward_dkv_64", "attention_backward_dkv_128", "attention_backward_dkv_256",
        "attention_backward_dkv_512",
    ] {
        args: AttentionBackwardArgs, tiles: u64, dk: u64, dv: u64,
    }
    AttentionBackwardDq for [
        "attention_backward_dq_64", "attention_backward_dq_128", "attention_backward_dq_256",
        "attention_backward_dq_512",
    ] {
        args: AttentionBackwardArgs, tiles: u64, dq: u64,
    }
}

impl AttentionBackwardPreprocess {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let heads = (self.rows * self.heads) as usize;
        let work = Work::bytes(4 * heads * self.head_dim as usize);
        let launch = Launch::new([heads.div_ceil(4), 1, 1], 128, work);
        gpu.launch("attention_backward_preprocess", self, launch)
    }
}

impl AttentionBackwardArgs {
    /// Both kernels recompute the scores and their gradient, and each output takes one more matmul.
    fn launch(&self, gpu: &Gpu, shape: AttentionShape, tiles: usize, outputs: usize) -> Launch {
        let heads = self.heads as usize;
        let work = Work {
            bytes: 2
                * shape.rows
                * ((2 + outputs) * heads + 2 * self.kv_heads as usize)
                * shape.head_dim,
            flops: 2 * (2 + outputs) * shape.attended * heads * shape.head_dim,
        };
        let launch = Launch::new([heads, tiles, shape.head_dim.div_ceil(128)], 256, work);
        if shape.head_dim > MAX_RESIDENT_HEAD_DIM {
            // These are two of `BackwardStage`, with 16 padded rows of two operands.
            return launch.with_shared_bytes(2 * 16 * (2 * 2 * (shape.head_dim + 8) + 16));
        }
        if gpu.target() == Target::Portable || shape.head_dim > MAX_PACKED_HEAD_DIM {
            return launch;
        }
        // This is `BackwardMemory`: two operands with their resident rows and two stages of 64 rows.
        launch.with_shared_bytes(4 * (PACKED_TILE_ROWS + 2 * 64) * shape.head_dim + 2 * 64 * 16)
    }
}

impl AttentionBackwardDkv {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape, tiles: usize) -> Result<()> {
        let kernel = format!("attention_backward_dkv_{}", shape.head_dim);
        gpu.launch(&kernel, self, self.args.launch(gpu, shape, tiles, 2))
    }
}

impl AttentionBackwardDq {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape, tiles: usize) -> Result<()> {
        let kernel = format!("attention_backward_dq_{}", shape.head_dim);
        gpu.launch(&kernel, self, self.args.launch(gpu, shape, tiles, 1))
    }
}
