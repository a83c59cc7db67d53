#pragma once
#include "kernels.cuh"

// Queries, keys and values of each row, from the product to where attention takes them.
//
// x = qkv + bias; q and k: x / sqrt(mean(x^2) + eps) * norm, where the model has such norms (Qwen3), then each
// pair (x_i, x_{i + half}) of the first 2 half values turned by the row's position. q is multiplied by log2(e) / sqrt(width), so
// that attention takes powers of two; k and v go to their place in the pages.
//
// Where the model gates what attention gives (Qwen3.5), each query in qkv has its gate behind it, which stays there.
//
// qkv [rows, heads + 2 kv_heads, width] is f32: Qwen2's keys have biases in the hundreds, and the sum is
// rounded once. `q_turns` and `k_turns` [positions, half]: cosine and sine, made by the host.
struct Heads {
    const bf16* bias;    // [heads + 2 kv_heads, width] or null
    const float* q_norm;  // [width] or null
    const float* k_norm;  // as above
    const float2* q_turns;
    const float2* k_turns;
    bf16* kv;  // [rows, 2 kv_heads, width]: keys and values once more, for a backward pass; or null
    float eps;
    int rows;
    int half;  // width / 2, but where only part of a head is turned (Phi)
    int gated;  // 1: each query has a gate

    // Where a head of a row is in qkv, counted in heads, of which a row has `heads`.
    __device__ size_t place(int row, int head, int heads, int queries) const {
        return (size_t)row * (heads + gated * queries) + head + gated * min(head, queries);
    }
};

// The intrinsics fix which product is rounded, so that every kernel that rotates gives the same bits.
__device__ inline float turned(float own, float cosine, float other, float sine) {
    return __fmaf_rn(own, cosine, __fmul_rn(other, sine));
}

// Turns the pairs of a head by a position's cosines and sines; `sign` -1: back. A lane has the values lane, lane + 32, ...
template <int N>
__device__ inline void turn(float (&x)[N], const float2* turns, int half, float sign) {
    const int lane = threadIdx.x % 32;
    if (half == 16 * N) {
#pragma unroll
        for (int i = 0; i < N / 2; i++) {
            const float2 by = turns[lane + 32 * i];
            const float left = x[i], right = x[i + N / 2];
            x[i] = turned(left, by.x, right, -sign * by.y);
            x[i + N / 2] = turned(right, by.x, left, sign * by.y);
        }
        return;
    }
    // The other of a pair is another lane's.
    float other[N];
#pragma unroll
    for (int i = 0; i < N; i++) {
        const int at = lane + 32 * i, pair = at < half ? at + half : max(at - half, 0);
#pragma unroll
        for (int j = 0; j < N; j++) {
            const float found = __shfl_sync(WARP, x[j], pair % 32);
            if (pair / 32 == j) other[i] = found;
        }
    }
#pragma unroll
    for (int i = 0; i < N; i++) {
        const int at = lane + 32 * i;
        if (at >= 2 * half) continue;
        const float2 by = turns[at < half ? at : at - half];
        x[i] = turned(x[i], by.x, other[i], (at < half ? -sign : sign) * by.y);
    }
}

// A warp rotates one head of a row. A query goes to `q` [width], and a key or value to its page.
template <int WIDTH>
__device__ inline void rotate_head(const float* qkv, const Heads& model, const Cache& cache, int row, int2 place, int head,
                                   bf16* q) {
    constexpr int N = WIDTH / 32;  // values of a lane: lane, lane + 32, ...
    const int heads = cache.heads + 2 * cache.kv_heads, lane = threadIdx.x % 32;
    float x[N];
    const float* const from = qkv + model.place(row, head, heads, cache.heads) * WIDTH + lane;
#pragma unroll
    for (int i = 0; i < N; i++) {
        x[i] = from[32 * i];
        if (model.bias) x[i] += wide(model.bias[head * WIDTH + lane + 32 * i]);
    }
    const int key_head = head - cache.heads, value_head = key_head - cache.kv_heads;
    if (value_head < 0) {
        const float* norm = key_head < 0 ? model.q_norm : model.k_norm;
        if (norm) {
            float squares = 0.0f;
#pragma unroll
            for (int i = 0; i < N; i++) squares = __fmaf_rn(x[i], x[i], squares);
            const float scale = rsqrtf(__fmaf_rn(warp_sum(squares), 1.0f / WIDTH, model.eps));
#pragma unroll
            for (int i = 0; i < N; i++) x[i] *= scale * norm[lane + 32 * i];
        }
        const float2* turns = key_head < 0 ? model.q_turns : model.k_turns;
        turn<N>(x, turns + (size_t)place.x * model.half, model.half, 1.0f);
    }
    if (key_head < 0) {
#pragma unroll
        for (int i = 0; i < N; i++) q[lane + 32 * i] = narrow(x[i] * (LOG2_E * rsqrtf(WIDTH)));
        return;
    }
    if (model.kv)
#pragma unroll
        for (int i = 0; i < N; i++)
            model.kv[((size_t)row * 2 * cache.kv_heads + key_head) * WIDTH + lane + 32 * i] = narrow(x[i]);
    const int page = cache.tables[(size_t)place.y * cache.table + place.x / PAGE], slot = place.x % PAGE;
    bf16* keys = keys_of(cache, page, value_head < 0 ? key_head : value_head, WIDTH);
    bf16* to = value_head < 0 ? keys + slot * WIDTH + lane : keys + PAGE * WIDTH + lane * PAGE + slot;
    const int step = value_head < 0 ? 32 : 32 * PAGE;
#pragma unroll
    for (int i = 0; i < N; i++) to[step * i] = narrow(x[i]);
}
