// What attention's forward kernels share. `attend` decodes, `prefill` takes prompts and learning passes, and a row gets
// the same bits from both: each product, sum and rounding of a row is done here, and both call them in one order.
//
// A row's keys are cut in splits of 256, and these in runs of 64. Each run has a softmax of its own; those of a split's
// runs are joined by the largest score of the split, and the splits one after another.
#pragma once
#include "kernels.cuh"

constexpr int RUN = 64;            // keys
constexpr int RUNS = SPLIT / RUN;  // of a split
constexpr int PAGES = RUN / PAGE;  // of a run

// Values of a head that are worked on at a time: wider heads take as long, but no more shared memory and registers.
template <int WIDTH>
constexpr int PART = WIDTH < 128 ? WIDTH : 128;

// keep * sum + factor * x. The intrinsics fix which of the products is rounded.
__device__ inline float join(float sum, float keep, float x, float factor) {
    return __fmaf_rn(keep, sum, __fmul_rn(factor, x));
}

// The softmax of a row over its splits so far: the largest score, and the sum of 2^(score - largest).
struct Softmax {
    float largest = LOWEST, sum = 0.0f;

    // Adds a split. Returns by what the values that were mixed so far are multiplied, and by what the split's.
    __device__ float2 add(float2 split) {
        const float before = largest;
        largest = fmaxf(largest, split.x);
        const float keep = power_of_two(before - largest), factor = power_of_two(split.x - largest);
        sum = join(sum, keep, split.y, factor);
        return {keep, factor};
    }

    // log2 of the sum of 2^score.
    __device__ float total() const { return largest + __log2f(sum); }
};

// Joins the runs of a split: gives its softmax, and by what the values of each run are multiplied before they are added.
__device__ inline float2 join_runs(const float2 (&runs)[RUNS], float (&factors)[RUNS]) {
    float largest = LOWEST, sum = 0.0f;
#pragma unroll
    for (int i = 0; i < RUNS; i++) largest = fmaxf(largest, runs[i].x);
#pragma unroll
    for (int i = 0; i < RUNS; i++) {
        factors[i] = power_of_two(runs[i].x - largest);
        sum = __fmaf_rn(factors[i], runs[i].y, sum);
    }
    return {largest, sum};
}

// The key of a page that is column n of a half of its scores. Lane 4 g + p ends up with keys 4p to 4p + 3 of its rows g
// and g + 8.
__device__ inline int key_of_column(int n, int half) { return 4 * (n / 2) + 2 * half + n % 2; }

// The scores of 16 queries and a page.
template <int WIDTH>
__device__ inline void score(float (&scores)[2][4], const uint4 (&q)[2][WIDTH / 32], const bf16* keys) {
    const int g = threadIdx.x % 32 / 4, p = threadIdx.x % 4;
#pragma unroll
    for (int half = 0; half < 2; half++) {
        const bf16* key = keys + key_of_column(g, half) * WIDTH + 8 * p;
#pragma unroll
        for (int i = 0; i < WIDTH / 32; i++) mma(scores[half], q[0][i], q[1][i], *(const uint4*)(key + 32 * i));
    }
}

// From a run's scores to its weights 2^(score - largest), 0 for keys after the row's position or before its window, in bf16 as
// `mma` takes them. `softmax`: of rows g and g + 8, the largest score and the sum of the weights.
__device__ inline void soften(u32 (&weights)[PAGES][4], float2 (&softmax)[2], float (&scores)[PAGES][2][4],
                              const int (&position)[2], int start, int window) {
    const int p = threadIdx.x % 4;
#pragma unroll
    for (int r = 0; r < 2; r++) {
        float largest = LOWEST, sum = 0.0f;
#pragma unroll
        for (int i = 0; i < 4 * PAGES; i++) {
            float& score = scores[i / 4][i / 2 % 2][2 * r + i % 2];
            const int key = start + i / 4 * PAGE + 4 * p + i % 4;
            // Keys behind the row are negative numbers, and so far above the window.
            if ((u32)(position[r] - key) >= (u32)window) score = 2.0f * LOWEST;
            largest = fmaxf(largest, score);
        }
        largest = fmaxf(largest, __shfl_xor_sync(WARP, largest, 1));
        largest = fmaxf(largest, __shfl_xor_sync(WARP, largest, 2));
#pragma unroll
        for (int i = 0; i < 4 * PAGES; i++) {
            float& score = scores[i / 4][i / 2 % 2][2 * r + i % 2];
            score = power_of_two(score - largest);
            sum += score;
        }
        sum += __shfl_xor_sync(WARP, sum, 1);
        sum += __shfl_xor_sync(WARP, sum, 2);
        softmax[r] = {largest, sum};
    }
#pragma unroll
    for (int i = 0; i < 4 * PAGES; i++) {
        const float* pairs = &scores[i / 4][i / 2 % 2][i % 2 * 2];
        weights[i / 4][i % 4] = pair(pairs[0], pairs[1]);
    }
}

// out += weights times 8 N columns of a page's values.
template <int N>
__device__ inline void mix(float (&out)[N][4], const u32 (&weights)[4], const bf16* values) {
    const int lane = threadIdx.x % 32, g = lane / 4, p = lane % 4;
#pragma unroll
    for (int j = 0; j < N; j++) {
        const uint2 v = *(const uint2*)(values + (8 * j + g) * PAGE + 4 * p);
        mma(out[j], weights[0], weights[1], weights[2], weights[3], v.x, v.y);
    }
}
