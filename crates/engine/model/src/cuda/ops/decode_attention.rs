//! Split-KV paged attention for decoding.

use tina_model_files::Result;

use super::{
    kv_cache::{AttentionShape, KvCache, MAX_OUTPUT_DIMS},
    rope::RopeArgs,
};
use crate::cuda::driver::{Gpu, Launch, Target, Work};

/// The number of keys that one thread block handles. Longer sequences are split across several blocks.
pub(crate) const SPLIT_KEYS: usize = 256;

kernel_structs! {
    SplitPartials in "attention.cuh" { out: u64, softmax: u64, splits: i32, window: i32 }
}

kernels! {
    "decode_attention.cu";
    DecodeAttention for ["decode_attention_64", "decode_attention_128", "decode_attention_256", "decode_attention_512"] {
        qkv: u64, rope: RopeArgs, cache: KvCache, partials: SplitPartials, stores_keys: i32,
    }
}

/// The size of `DecodeMemory`: the stages of four warps, 16 queries, and four softmax states for each.
fn shared_bytes(target: Target, head_dim: usize) -> usize {
    let stages = match target {
        Target::Hopper => 8,
        Target::Portable => 3,
    };
    2 * (4 * stages * 16 * 64 + 16 * head_dim) + 4 * 16 * size_of::<[f32; 2]>()
}

impl DecodeAttention {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape) -> Result<()> {
        let kv_heads = self.cache.kv_heads as usize;
        let work = Work {
            bytes: 4 * shape.attended * kv_heads * shape.head_dim,
            flops: 4 * shape.attended * self.cache.heads as usize * shape.head_dim,
        };
        let parts = shape.head_dim.div_ceil(MAX_OUTPUT_DIMS);
        let grid = [shape.rows, kv_heads, self.partials.splits as usize * parts];
        let kernel = format!("decode_attention_{}", shape.head_dim);
        let shared_bytes = shared_bytes(gpu.target(), shape.head_dim);
        let launch = Launch::new(grid, 128, work).with_shared_bytes(shared_bytes);
        gpu.launch(&kernel, self, launch.starting_early())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The driver takes 1 KB of an SM's shared memory for each block.
    fn blocks_per_sm(target: Target, head_dim: usize, sm_kib: usize) -> usize {
        (sm_kib << 10) / (shared_bytes(target, head_dim) + 1024)
    }

    #[test]
    fn several_blocks_fit_on_an_sm_of_every_card() {
        let on_geforce =
            [64, 128, 256, 512].map(|width| blocks_per_sm(Target::Portable, width, 100));
        assert_eq!(on_geforce, [3, 3, 2, 2]);
        assert_eq!(blocks_per_sm(Target::Hopper, 128, 228), 3);
    }
}
