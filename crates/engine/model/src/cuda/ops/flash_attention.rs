//! Flash attention over the paged KV cache, for prefill and training.

use tina_model_files::Result;

use super::kv_cache::{AttentionShape, KvCache, MAX_OUTPUT_DIMS};
use crate::cuda::driver::{Gpu, Launch, Work};

/// The number of query vectors for one KV head that a thread block handles.
pub(crate) const QUERIES: usize = 128;

kernel_structs! {
    FlashAttentionArgs in "flash_attention.cu" { q: u64, tiles: u64, out: u64, lse: u64, stride: i32 }
}

kernels! {
    "flash_attention.cu";
    FlashAttention for ["flash_attention_64", "flash_attention_128", "flash_attention_256", "flash_attention_512"] {
        args: FlashAttentionArgs, cache: KvCache,
    }
}

impl FlashAttention {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape, tiles: usize) -> Result<()> {
        let heads = self.cache.heads as usize;
        let kv_heads = self.cache.kv_heads as usize;
        let work = Work {
            bytes: 4 * shape.rows * (heads + kv_heads) * shape.head_dim,
            flops: 4 * shape.attended * heads * shape.head_dim,
        };
        let kernel = format!("flash_attention_{}", shape.head_dim);
        let grid = [kv_heads, tiles, shape.head_dim.div_ceil(MAX_OUTPUT_DIMS)];
        gpu.launch(&kernel, self, Launch::new(grid, 256, work))
    }
}
