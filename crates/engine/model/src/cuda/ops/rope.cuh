#pragma once
#include "kv_cache.cuh"

// The steps between the QKV projection and attention: the bias, QK-norm (Qwen3), the norm of values (Gemma 4) and the
// rotary embedding (RoPE). RoPE uses the NeoX layout, in which dimension i pairs with i + rotary_pairs. Queries are also
// multiplied by log2(e) / sqrt(head_dim), so that the softmax can use exp2.
//
// The projection's output qkv [rows, heads + 2 * kv_heads, head_dim] is f32. Qwen2's keys have biases in the hundreds,
// so the sum should be rounded only once. The host computes the cos_sin tables, [positions, rotary_pairs].
struct RopeArgs {
    const bf16* bias;     // [heads + 2 * kv_heads, head_dim], or null
    const float* q_norm;  // [head_dim], or null
    const float* k_norm;  // [head_dim], or null
    const float2* q_cos_sin;
    const float2* k_cos_sin;
    bf16* kv;  // [rows, 2 * kv_heads, head_dim]: a copy for the backward pass, or null
    float eps;
    int rows;
    int rotary_pairs;  // This is below head_dim / 2 for partial rotary embeddings (Phi).
    int gated;         // This is 1 if an output gate follows each query in qkv.
    int shares_kv;     // This is 1 if qkv has only queries, which attend to an earlier layer's keys and values.
    int norms_values;  // This is 1 if values go through an RMSNorm without weights.

    // Returns the number of query, key and value heads in qkv.
    __device__ int heads(int query_heads, int kv_heads) const { return query_heads + (shares_kv ? 0 : 2 * kv_heads); }

    // Returns the offset of a head in qkv, in units of head_dim. `heads` counts q, k and v, but no gates.
    __device__ size_t offset(int row, int head, int heads, int query_heads) const {
        return (size_t)row * (heads + gated * query_heads) + head + gated * min(head, query_heads);
    }
};

// The intrinsics fix which product is rounded, so that RoPE gives the same bits in every kernel.
__device__ inline float rotate(float x, float cosine, float other, float sine) {
    return __fmaf_rn(x, cosine, __fmul_rn(other, sine));
}

// Applies RoPE to one head, or its inverse if `sign` is -1. A lane holds the dimensions lane, lane + 32, and so on.
template <int N>
__device__ inline void apply_rope(float (&x)[N], const float2* cos_sin, int rotary_pairs, float sign) {
    const int lane = threadIdx.x % 32;
    if (rotary_pairs == 16 * N) {
#pragma unroll
        for (int i = 0; i < N / 2; i++) {
            const float2 angle = cos_sin[lane + 32 * i];
            const float left = x[i], right = x[i + N / 2];
            x[i] = rotate(left, angle.x, right, -sign * angle.y);
            x[i + N / 2] = rotate(right, angle.x, left, sign * angle.y);
        }
        return;
    }
    // With a partial rotary embedding, another lane may hold the other dimension of a pair.
    float other[N];
#pragma unroll
    for (int i = 0; i < N; i++) {
        const int index = lane + 32 * i,
                  partner = index < rotary_pairs ? index + rotary_pairs : max(index - rotary_pairs, 0);
#pragma unroll
        for (int j = 0; j < N; j++) {
            const float found = __shfl_sync(FULL_MASK, x[j], partner % 32);
            if (partner / 32 == j) other[i] = found;
        }
    }
#pragma unroll
    for (int i = 0; i < N; i++) {
        const int index = lane + 32 * i;
        if (index >= 2 * rotary_pairs) continue;
        const float2 angle = cos_sin[index < rotary_pairs ? index : index - rotary_pairs];
        x[i] = rotate(x[i], angle.x, other[i], (index < rotary_pairs ? -sign : sign) * angle.y);
    }
}

// A whole warp calls this for the same head.
template <int N>
__device__ inline float head_rstd(const float (&x)[N], float eps) {
    float sum_squares = 0.0f;
#pragma unroll
    for (int i = 0; i < N; i++) sum_squares = __fmaf_rn(x[i], x[i], sum_squares);
    return rsqrtf(__fmaf_rn(warp_sum(sum_squares), 1.0f / (32 * N), eps));
}

// One warp processes one head of a row. It writes a query to `q` [head_dim], and a key or value to the KV cache
// if there is one.
template <int HEAD_DIM>
__device__ inline void rope_head(const float* qkv, const RopeArgs& rope, const KvCache& cache, int row, int2 position,
                                 int head, bf16* q) {
    constexpr int N = HEAD_DIM / 32;
    const int heads = rope.heads(cache.heads, cache.kv_heads), lane = threadIdx.x % 32;
    float x[N];
    const float* const src = qkv + rope.offset(row, head, heads, cache.heads) * HEAD_DIM + lane;
#pragma unroll
    for (int i = 0; i < N; i++) {
        x[i] = src[32 * i];
        if (rope.bias) x[i] += to_float(rope.bias[head * HEAD_DIM + lane + 32 * i]);
    }
    const int key_head = head - cache.heads, value_head = key_head - cache.kv_heads;
    if (value_head < 0) {
        const float* norm = key_head < 0 ? rope.q_norm : rope.k_norm;
        if (norm) {
            const float rstd = head_rstd(x, rope.eps);
#pragma unroll
            for (int i = 0; i < N; i++) x[i] *= rstd * norm[lane + 32 * i];
        }
        const float2* cos_sin = key_head < 0 ? rope.q_cos_sin : rope.k_cos_sin;
        apply_rope<N>(x, cos_sin + (size_t)position.x * rope.rotary_pairs, rope.rotary_pairs, 1.0f);
    } else if (rope.norms_values) {
        const float rstd = head_rstd(x, rope.eps);
#pragma unroll
        for (int i = 0; i < N; i++) x[i] *= rstd;
    }
    if (key_head < 0) {
#pragma unroll
        for (int i = 0; i < N; i++) q[lane + 32 * i] = to_bf16(x[i] * (LOG2_E * rsqrtf(HEAD_DIM)));
        return;
    }
    if (rope.kv)
#pragma unroll
        for (int i = 0; i < N; i++)
            rope.kv[((size_t)row * 2 * cache.kv_heads + key_head) * HEAD_DIM + lane + 32 * i] = to_bf16(x[i]);
    if (!cache.pages) return;
    const int page = cache.page_tables[(size_t)position.y * cache.max_pages + position.x / PAGE_SIZE],
              slot = position.x % PAGE_SIZE;
    bf16* keys = page_keys(cache, page, value_head < 0 ? key_head : value_head, HEAD_DIM);
    bf16* dst = value_head < 0 ? keys + slot * HEAD_DIM + lane : keys + PAGE_SIZE * HEAD_DIM + lane * PAGE_SIZE + slot;
    const int step = value_head < 0 ? 32 : 32 * PAGE_SIZE;
#pragma unroll
    for (int i = 0; i < N; i++) dst[step * i] = to_bf16(x[i]);
}
