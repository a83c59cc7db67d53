//! The bias, QK-norm and RoPE between the QKV projection and attention.

use tina_model_files::Result;

use super::kv_cache::KvCache;
use crate::cuda::driver::{Gpu, Launch, Work};

kernel_structs! {
    RopeArgs in "rope.cuh" {
        bias: u64, q_norm: u64, k_norm: u64, q_cos_sin: u64, k_cos_sin: u64, kv: u64, eps: f32, rows: i32,
        rotary_pairs: i32, gated: i32, shares_kv: i32, norms_values: i32,
    }
    AttentionGradients in "rope.cu" { q: u64, k: u64, v: u64, shared_kv: u64 }
}

kernels! {
    "rope.cu";
    RopeAndCache for ["rope_and_cache_64", "rope_and_cache_128", "rope_and_cache_256", "rope_and_cache_512"] {
        qkv: u64, rope: RopeArgs, q: u64, cache: KvCache,
    }
    RopeBackward for ["rope_backward_64", "rope_backward_128", "rope_backward_256", "rope_backward_512"] {
        gradients: AttentionGradients, qkv: u64, rope: RopeArgs, positions: u64, d_qkv: u64, heads: i32, kv_heads: i32,
    }
}

impl RopeAndCache {
    pub(crate) fn launch(&self, gpu: &Gpu, head_dim: usize) -> Result<()> {
        let kv_heads = (1 - self.rope.shares_kv) * self.cache.kv_heads;
        let heads = (self.rope.rows * (self.cache.heads + 2 * kv_heads)) as usize;
        let launch = Launch::new(
            [heads.div_ceil(4), 1, 1],
            128,
            Work::bytes(6 * heads * head_dim),
        );
        gpu.launch(
            &format!("rope_and_cache_{head_dim}"),
            self,
            launch.starting_early(),
        )
    }
}

impl RopeBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, head_dim: usize) -> Result<()> {
        let heads = (self.rope.rows * (self.heads + 2 * self.kv_heads)) as usize;
        let query_heads = (self.rope.rows * self.heads) as usize;
        let work = Work::bytes((6 * query_heads + 2 * heads) * head_dim);
        let launch = Launch::new([heads.div_ceil(4), 1, 1], 128, work);
        gpu.launch(&format!("rope_backward_{head_dim}"), self, launch)
    }
}
