// The arithmetic that `decode_attention` and `flash_attention` share. Both call these functions in the same order, so a
// token gets bit-identical results from decoding and prefill.
//
// A sequence's keys are divided into splits of 256, and each split into tiles of 64. Every tile has its own softmax.
// The tiles of a split are merged at the split's maximum score, and the splits are merged in order, by an online
// softmax. Scores are in base 2, because `rope_head` has multiplied the queries by log2(e).
#pragma once
#include "kv_cache.cuh"

// The partial results of split-KV decoding (Flash-Decoding). Splits have a fixed size, for batch invariance.
constexpr int SPLIT_KEYS = 256;
struct SplitPartials {
    float* out;       // [rows, heads, splits, head_dim]: the sum of exp2(score - max_score) * value
    float2* softmax;  // [rows, heads, splits]: max_score, and the sum of exp2(score - max_score)
    int splits;
    int window;
};

constexpr int TILE_KEYS = 64;
constexpr int TILES_PER_SPLIT = SPLIT_KEYS / TILE_KEYS;
constexpr int PAGES_PER_TILE = TILE_KEYS / PAGE_SIZE;

// A head is processed in chunks of at most 128 dimensions, which limits the use of registers and shared memory.
template <int HEAD_DIM>
constexpr int HEAD_CHUNK = HEAD_DIM < 128 ? HEAD_DIM : 128;

// A warp has no registers for the output of a head wider than 256. Consecutive blocks along z then take one part of it
// each, and compute the same scores.
template <int HEAD_DIM>
constexpr int OUTPUT_DIMS = HEAD_DIM < 256 ? HEAD_DIM : 256;
template <int HEAD_DIM>
constexpr int OUTPUT_PARTS = HEAD_DIM / OUTPUT_DIMS<HEAD_DIM>;

template <int HEAD_DIM>
__device__ inline int first_output_dim() {
    return blockIdx.z % OUTPUT_PARTS<HEAD_DIM> * OUTPUT_DIMS<HEAD_DIM>;
}

// Returns sum_scale * sum + factor * x. The intrinsics keep the compiler from choosing which product is rounded.
__device__ inline float rescale_and_add(float sum, float sum_scale, float x, float factor) {
    return __fmaf_rn(sum_scale, sum, __fmul_rn(factor, x));
}

// The state of FlashAttention's online softmax: the running maximum, and the sum of exp2(score - max_score).
struct OnlineSoftmax {
    float max_score = MIN_SCORE, sum = 0.0f;

    // Merges the maximum and sum of one split. Returns the factors for the output so far (x) and for the split's output
    // (y).
    __device__ float2 add(float2 split) {
        const float old_max = max_score;
        max_score = fmaxf(max_score, split.x);
        const float sum_scale = fast_exp2(old_max - max_score), factor = fast_exp2(split.x - max_score);
        sum = rescale_and_add(sum, sum_scale, split.y, factor);
        return {sum_scale, factor};
    }

    // The logarithm is in base 2, like the scores.
    __device__ float logsumexp() const { return max_score + __log2f(sum); }
};

// Returns the maximum and sum of a split from those of its tiles. `factors` gets the scale of each tile's output.
__device__ inline float2 merge_tiles(const float2 (&tiles)[TILES_PER_SPLIT], float (&factors)[TILES_PER_SPLIT]) {
    float max_score = MIN_SCORE, sum = 0.0f;
#pragma unroll
    for (int i = 0; i < TILES_PER_SPLIT; i++) max_score = fmaxf(max_score, tiles[i].x);
#pragma unroll
    for (int i = 0; i < TILES_PER_SPLIT; i++) {
        factors[i] = fast_exp2(tiles[i].x - max_score);
        sum = __fmaf_rn(factors[i], tiles[i].y, sum);
    }
    return {max_score, sum};
}

// A page's scores take two MMAs of eight columns. This permutation of the keys gives each lane four consecutive keys,
// so that `accumulate_pv` can load their values with one instruction.
__device__ inline int key_of_column(int n, int half) { return 4 * (n / 2) + 2 * half + n % 2; }

// Returns where a vector of eight elements goes among keys of WIDTH elements. Swizzling the odd keys avoids bank
// conflicts.
template <int WIDTH>
__device__ inline int swizzled_key_vector(int vector) {
    return vector ^ vector / (WIDTH / 8) % 2 * 4;
}

// Accumulates Q K^T for one page of keys in shared memory, and the 32 dimensions from 32 * `step` on.
template <int WIDTH>
__device__ inline void qk_page(float (&scores)[2][4], const uint4 (&queries)[2], const bf16* keys, int step) {
    const int quad = threadIdx.x % 32 / 4, quad_lane = threadIdx.x % 4;
#pragma unroll
    for (int half = 0; half < 2; half++) {
        const bf16* const key = keys + key_of_column(quad, half) * WIDTH + 8 * quad_lane;
        mma(scores[half], queries[0], queries[1], *(const uint4*)(key + 32 * (step ^ quad % 2)));
    }
}

// Applies the causal mask and the sliding window to a tile's scores. `probs` gets exp2(score - max_score) as bf16 A
// fragments, and `softmax` gets the maximum and the sum for each of the lane's two rows.
__device__ inline void masked_softmax_tile(u32 (&probs)[PAGES_PER_TILE][4], float2 (&softmax)[2],
                                           float (&scores)[PAGES_PER_TILE][2][4], const int (&position)[2], int start,
                                           int window) {
    const int quad_lane = threadIdx.x % 4;
#pragma unroll
    for (int r = 0; r < 2; r++) {
        float max_score = MIN_SCORE, sum = 0.0f;
#pragma unroll
        for (int i = 0; i < 4 * PAGES_PER_TILE; i++) {
            float& score = scores[i / 4][i / 2 % 2][2 * r + i % 2];
            const int key = start + i / 4 * PAGE_SIZE + 4 * quad_lane + i % 4;
            // The distance to a future key is negative, so one unsigned comparison checks both masks.
            if ((u32)(position[r] - key) >= (u32)window) score = 2.0f * MIN_SCORE;
            max_score = fmaxf(max_score, score);
        }
        max_score = fmaxf(max_score, __shfl_xor_sync(FULL_MASK, max_score, 1));
        max_score = fmaxf(max_score, __shfl_xor_sync(FULL_MASK, max_score, 2));
#pragma unroll
        for (int i = 0; i < 4 * PAGES_PER_TILE; i++) {
            float& score = scores[i / 4][i / 2 % 2][2 * r + i % 2];
            score = fast_exp2(score - max_score);
            sum += score;
        }
        sum += __shfl_xor_sync(FULL_MASK, sum, 1);
        sum += __shfl_xor_sync(FULL_MASK, sum, 2);
        softmax[r] = {max_score, sum};
    }
#pragma unroll
    for (int i = 0; i < 4 * PAGES_PER_TILE; i++) {
        const float* pairs = &scores[i / 4][i / 2 % 2][i % 2 * 2];
        probs[i / 4][i % 4] = pack_bf16(pairs[0], pairs[1]);
    }
}

// Computes out += P V for 8 * N dimensions of one page.
template <int N>
__device__ inline void accumulate_pv(float (&out)[N][4], const u32 (&probs)[4], const bf16* values) {
    const int lane = threadIdx.x % 32, quad = lane / 4, quad_lane = lane % 4;
#pragma unroll
    for (int j = 0; j < N; j++) {
        const uint2 v = *(const uint2*)(values + (8 * j + quad) * PAGE_SIZE + 4 * quad_lane);
        mma(out[j], probs[0], probs[1], probs[2], probs[3], v.x, v.y);
    }
}
