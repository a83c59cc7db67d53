//! Split-KV paged attention for decoding.

use tina_model_files::Result;

use super::{
    kv_cache::{AttentionShape, KvCache},
    rope::RopeArgs,
};
use crate::cuda::driver::{Gpu, Launch, Work};

/// The number of keys that one thread block handles. Longer sequences are split across several blocks.
pub(crate) const SPLIT_KEYS: usize = 256;

kernel_structs! {
    SplitPartials in "attention.cuh" { out: u64, softmax: u64, splits: i32, window: i32 }
}

kernels! {
    "decode_attention.cu";
    DecodeAttention for ["decode_attention_64", "decode_attention_128", "decode_attention_256"] {
        qkv: u64, rope: RopeArgs, cache: KvCache, partials: SplitPartials, stores_keys: i32,
    }
}

/// The size of `DecodeMemory`: a chunk of a split's keys, 16 queries, and four softmax states for each.
fn shared_bytes(head_dim: usize) -> usize {
    2 * (SPLIT_KEYS * head_dim.min(128) + 16 * head_dim) + 4 * 16 * size_of::<[f32; 2]>()
}

impl DecodeAttention {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape) -> Result<()> {
        let kv_heads = self.cache.kv_heads as usize;
        let work = Work {
            bytes: 4 * shape.attended * kv_heads * shape.head_dim,
            flops: 4 * shape.attended * self.cache.heads as usize * shape.head_dim,
        };
        let grid = [shape.rows, kv_heads, self.partials.splits as usize];
        let kernel = format!("decode_attention_{}", shape.head_dim);
        let launch = Launch::new(grid, 128, work).with_shared_bytes(shared_bytes(shape.head_dim));
        gpu.launch(&kernel, self, launch.starting_early())
    }
}
