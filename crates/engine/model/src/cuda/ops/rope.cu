#include "hopper.cuh"
#include "rope.cuh"

// Applies RoPE and writes the KV cache, for prefill and for passes with draft tokens. Otherwise `decode_attention` does
// that itself.
//
// Grid: (rows * heads in qkv / 4), 128 threads, with one warp per head.
template <int HEAD_DIM>
__device__ inline void rope_and_cache(const float* qkv, const RopeArgs& rope, bf16* q, const KvCache& cache) {
    let_next_kernel_start();
    wait_for_previous_kernel();
    const int heads = rope.heads(cache.heads, cache.kv_heads), index = blockIdx.x * 4 + threadIdx.x / 32;
    const int row = index / heads, head = index % heads;
    if (row >= rope.rows) return;
    const int2 position = cache.positions[row];
    if (position.x < 0) return;
    rope_head<HEAD_DIM>(qkv, rope, cache, row, position, head, q + ((size_t)row * cache.heads + head) * HEAD_DIM);
}

KERNEL(128, 8)
rope_and_cache_64(const float* qkv, RopeArgs rope, bf16* q, KvCache cache) { rope_and_cache<64>(qkv, rope, q, cache); }
KERNEL(128, 8)
rope_and_cache_128(const float* qkv, RopeArgs rope, bf16* q, KvCache cache) {
    rope_and_cache<128>(qkv, rope, q, cache);
}
KERNEL(128, 8)
rope_and_cache_256(const float* qkv, RopeArgs rope, bf16* q, KvCache cache) {
    rope_and_cache<256>(qkv, rope, q, cache);
}
KERNEL(128, 4)
rope_and_cache_512(const float* qkv, RopeArgs rope, bf16* q, KvCache cache) {
    rope_and_cache<512>(qkv, rope, q, cache);
}

struct AttentionGradients {
    const bf16 *q, *k, *v;
    float* shared_kv;  // [rows, 2 * kv_heads, head_dim]: the sum over the layers that share K and V, or null
};

// Backpropagates x through the RMSNorm of one head, whose input is `input` plus `bias`. `weight` and `bias` may be null.
template <int N>
__device__ inline void head_norm_backward(float (&x)[N], const float* input, const bf16* bias, const float* weight,
                                          float eps) {
    const int lane = threadIdx.x % 32;
    float raw[N], sum_squares = 0.0f, dot = 0.0f;
#pragma unroll
    for (int i = 0; i < N; i++) {
        raw[i] = input[lane + 32 * i];
        if (bias) raw[i] += to_float(bias[lane + 32 * i]);
        x[i] *= weight ? weight[lane + 32 * i] : 1.0f;
        sum_squares += raw[i] * raw[i];
        dot += x[i] * raw[i];
    }
    const float rstd = rsqrtf(warp_sum(sum_squares) / (32 * N) + eps);
    const float correction = warp_sum(dot) / (32 * N) * rstd * rstd;
#pragma unroll
    for (int i = 0; i < N; i++) x[i] = rstd * (x[i] - raw[i] * correction);
}

// The backward pass of `rope_and_cache`. It sums dK and dV over each GQA group in a fixed order, inverts RoPE, and
// backpropagates through the norms, for which it reads qkv. The gradients from attention are [rows, heads, head_dim],
// and `d_qkv` has the layout of qkv. A layer without K and V adds their gradients to `shared_kv` instead, and the layer
// that has computed them adds that sum to its own.
//
// Grid: (rows * (heads + 2 * kv_heads) / 4), 128 threads, with one warp per head.
template <int HEAD_DIM>
__device__ inline void rope_backward(AttentionGradients gradients, const float* qkv, const RopeArgs& rope,
                                     const int2* positions, bf16* d_qkv, int query_heads, int kv_heads) {
    constexpr int N = HEAD_DIM / 32;
    const int heads = query_heads + 2 * kv_heads, group = query_heads / kv_heads;
    const int lane = threadIdx.x % 32, index = blockIdx.x * 4 + threadIdx.x / 32;
    const int row = index / heads, head = index % heads;
    if (row >= rope.rows) return;
    const int key_head = head - query_heads, value_head = key_head - kv_heads;
    const bf16* src = key_head < 0 ? gradients.q : value_head < 0 ? gradients.k : gradients.v;
    const int source = key_head < 0 ? head : (value_head < 0 ? key_head : value_head) * group;
    src += ((size_t)row * query_heads + source) * HEAD_DIM + lane;

    float x[N] = {};
    for (int other = 0; other < (key_head < 0 ? 1 : group); other++)
#pragma unroll
        for (int i = 0; i < N; i++) x[i] += to_float(src[other * HEAD_DIM + 32 * i]);
    if (key_head >= 0 && gradients.shared_kv) {
        float* const sum = gradients.shared_kv + ((size_t)row * 2 * kv_heads + key_head) * HEAD_DIM + lane;
#pragma unroll
        for (int i = 0; i < N; i++) x[i] += sum[32 * i];
        if (rope.shares_kv) {
#pragma unroll
            for (int i = 0; i < N; i++) sum[32 * i] = x[i];
            return;
        }
    }

    if (value_head < 0) {
        // Attention's gradients are for queries that were scaled by log2(e) / sqrt(head_dim), and leave out the ln(2)
        // of exp2.
        const float scale = key_head < 0 ? rsqrtf(HEAD_DIM) : 1.0f / LOG2_E;
#pragma unroll
        for (int i = 0; i < N; i++) x[i] *= scale;
        const float2* cos_sin = key_head < 0 ? rope.q_cos_sin : rope.k_cos_sin;
        apply_rope<N>(x, cos_sin + (size_t)positions[row].x * rope.rotary_pairs, rope.rotary_pairs, -1.0f);
    }
    const size_t offset = rope.offset(row, head, rope.heads(query_heads, kv_heads), query_heads) * HEAD_DIM;
    const float* const norm = key_head < 0 ? rope.q_norm : value_head < 0 ? rope.k_norm : nullptr;
    if (norm || (value_head >= 0 && rope.norms_values))
        head_norm_backward(x, qkv + offset, rope.bias ? rope.bias + head * HEAD_DIM : nullptr, norm, rope.eps);
    bf16* const dst = d_qkv + offset + lane;
#pragma unroll
    for (int i = 0; i < N; i++) dst[32 * i] = to_bf16(x[i]);
}

KERNEL(128, 8)
rope_backward_64(AttentionGradients gradients, const float* qkv, RopeArgs rope, const int2* positions, bf16* d_qkv,
                 int heads, int kv_heads) {
    rope_backward<64>(gradients, qkv, rope, positions, d_qkv, heads, kv_heads);
}
KERNEL(128, 8)
rope_backward_128(AttentionGradients gradients, const float* qkv, RopeArgs rope, const int2* positions, bf16* d_qkv,
                  int heads, int kv_heads) {
    rope_backward<128>(gradients, qkv, rope, positions, d_qkv, heads, kv_heads);
}
KERNEL(128, 8)
rope_backward_256(AttentionGradients gradients, const float* qkv, RopeArgs rope, const int2* positions, bf16* d_qkv,
                  int heads, int kv_heads) {
    rope_backward<256>(gradients, qkv, rope, positions, d_qkv, heads, kv_heads);
}
KERNEL(128, 4)
rope_backward_512(AttentionGradients gradients, const float* qkv, RopeArgs rope, const int2* positions, bf16* d_qkv,
                  int heads, int kv_heads) {
    rope_backward<512>(gradients, qkv, rope, positions, d_qkv, heads, kv_heads);
}
