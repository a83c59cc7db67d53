//! The attention of training, over packed sequences.

use tina_model_files::Result;

use super::kv_cache::AttentionShape;
use crate::cuda::driver::{Gpu, Launch, Work};

/// The number of rows that one thread block handles, here and in the backward pass.
pub(crate) const PACKED_TILE_ROWS: usize = 128;
/// Wider heads need more shared memory than some GPUs have, and use `flash_attention`.
pub(crate) const MAX_PACKED_HEAD_DIM: usize = 128;

kernel_structs! {
    PackedAttentionArgs in "packed_attention.cu" {
        q: u64, kv: u64, tiles: u64, out: u64, lse: u64, stride: i32, heads: i32, kv_heads: i32, window: i32,
    }
}

kernels! {
    "packed_attention.cu";
    PackedAttention for ["packed_attention_64", "packed_attention_128"] { args: PackedAttentionArgs }
}

impl PackedAttention {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape, tiles: usize) -> Result<()> {
        let heads = self.args.heads as usize;
        let work = Work {
            bytes: 4 * shape.rows * (heads + self.args.kv_heads as usize) * shape.head_dim,
            flops: 4 * shape.attended * heads * shape.head_dim,
        };
        // A block holds its queries, and two stages of 64 keys and 64 values.
        let shared_bytes = 2 * (PACKED_TILE_ROWS + 4 * 64) * shape.head_dim;
        let launch = Launch::new([heads, tiles, 1], 256, work).with_shared_bytes(shared_bytes);
        gpu.launch(
            &format!("packed_attention_{}", shape.head_dim),
            self,
            launch,
        )
    }
}
