//! The paged KV cache of one layer, as the kernels see it.

/// A thread block of the forward kernels computes at most this many dimensions of a head's output.
pub(crate) const MAX_OUTPUT_DIMS: usize = 256;

kernel_structs! {
    KvCache in "kv_cache.cuh" {
        pages: u64, page_tables: u64, positions: u64, max_pages: i32, heads: i32, kv_heads: i32, window: i32,
        page_stride: i32,
    }
}

/// The size of an attention launch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AttentionShape {
    pub(crate) rows: usize,
    pub(crate) head_dim: usize,
    /// The number of keys that the rows attend to, in all.
    pub(crate) attended: usize,
}
