#include "rotate.cuh"

// Rotates the rows of prompts, and all rows of a pass with draft tokens. Otherwise `attend` rotates those that decode.
//
// Bytes: 6 rows (heads + 2 kv_heads) width. Grid: (rows (heads + 2 kv_heads) / 4), 128 threads, a warp a head.
template <int WIDTH>
__device__ inline void rotate(const float* qkv, const Heads& model, bf16* q, const Cache& cache) {
    const int heads = cache.heads + 2 * cache.kv_heads, at = blockIdx.x * 4 + threadIdx.x / 32;
    const int row = at / heads, head = at % heads;
    if (row >= model.rows) return;
    const int2 place = cache.rows[row];
    if (place.x < 0) return;
    rotate_head<WIDTH>(qkv, model, cache, row, place, head, q + ((size_t)row * cache.heads + head) * WIDTH);
}

KERNEL(128, 8) rotate_64(const float* qkv, Heads model, bf16* q, Cache cache) {
    rotate<64>(qkv, model, q, cache);
}
KERNEL(128, 8) rotate_128(const float* qkv, Heads model, bf16* q, Cache cache) {
    rotate<128>(qkv, model, q, cache);
}
KERNEL(128, 8) rotate_256(const float* qkv, Heads model, bf16* q, Cache cache) {
    rotate<256>(qkv, model, q, cache);
}
