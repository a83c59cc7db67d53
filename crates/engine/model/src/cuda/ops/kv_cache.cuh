#pragma once
#include "common.cuh"

// The paged KV cache of one layer, as in vLLM's PagedAttention.
//
// For each KV head, a page has its keys [16, head_dim] and then its transposed values [head_dim, 16], so that both load
// directly as MMA fragments. Pages start as zeros, because unused slots are multiplied by 0 and must not hold NaN.
constexpr int PAGE_SIZE = 16;
struct KvCache {
    bf16* pages;             // [pages, kv_heads, 2 * 16 * head_dim], with `page_stride`
    const int* page_tables;  // [sequences, max_pages]
    const int2* positions;   // [rows]: x is the position, or -1 for padding, and y is the sequence
    int max_pages;
    int heads, kv_heads;
    int window;       // The sliding window includes the query's own position.
    int page_stride;  // The elements from one page to the next include those of the other layers.

    __device__ int window_start(int position) const { return max(0, position + 1 - window); }
};

// Returns a head's keys in a page. Its values follow after PAGE_SIZE * head_dim elements.
__device__ inline bf16* page_keys(const KvCache& cache, int page, int head, int head_dim) {
    return cache.pages + (size_t)page * cache.page_stride + head * (2 * PAGE_SIZE * head_dim);
}
