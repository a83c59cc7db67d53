// The softmax over the vocabulary, with temperature, min-p, top-k and top-p. These filters apply in that order, as in
// crates/engine/kernels/src/distribution.rs. One block handles one row of logits. Top-k and top-p use a radix select instead
// of a sort, and each reads the row about twice more.
#pragma once
#include "common.cuh"

struct SamplingParams {
    float temperature;    // 0 is greedy decoding, with log-probs at temperature 1.
    float top_p;          // 1 turns it off.
    float min_p;          // 0 turns it off.
    float uniform;        // This is the random number, in [0, 1).
    int top_k;            // 0 turns it off.
    int token;            // This token's log-prob is computed, or -1 samples one.
    const float* logits;  // Null skips the row.
};

constexpr int SAMPLING_THREADS = 1024;
constexpr int RADIX_BITS = 11;
constexpr int RADIX_DIGITS = 4;
constexpr u64 KEY_MASK = (1ull << RADIX_DIGITS * RADIX_BITS) - 1, ID_MASK = (1ull << 2 * RADIX_BITS) - 1;
constexpr float STEPS_PER_NAT = 1 << 17;     // Logits within one step of each other tie.
constexpr float MAX_STEPS = ID_MASK;         // All logits more than 32 nats below the maximum tie.
constexpr float FIXED_POINT_ONE = 1u << 31;  // Atomics add probabilities as integers, to be deterministic.

struct LogitsRow {
    const float* logits;
    int vocab_size;
    float max_logit, inverse_temperature;

    __device__ float gap(float logit) const { return (max_logit - logit) * inverse_temperature; }
    __device__ float exp(float logit) const { return fast_exp2(-LOG2_E * gap(logit)); }
    // The key grows with the probability, and the lower token ID wins a tie.
    __device__ u64 sort_key(int id, float logit) const {
        const u32 steps = (u32)fminf(gap(logit) * STEPS_PER_NAT, MAX_STEPS);
        return ~((u64)steps << 2 * RADIX_BITS | (u32)id) & KEY_MASK;
    }
};

// Returns the sum of all threads' parts, and leaves each warp's in `warp_sums`.
template <class T>
__device__ inline T block_sum(T (&warp_sums)[32], T part) {
    const int lane = threadIdx.x % 32;
    const T sum = warp_sum(part);
    __syncthreads();  // Slower warps may still be reading the previous sums.
    if (lane == 0) warp_sums[threadIdx.x / 32] = sum;
    __syncthreads();
    return warp_sum(warp_sums[lane]);
}

// Returns the sum of f over [first, end). Each warp sums `size` consecutive elements.
template <class T, class F>
__device__ inline T block_sum(T (&warp_sums)[32], int first, int size, int end, F f) {
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, start = first + warp * size;
    T sum = 0;
#pragma unroll 8
    for (int i = start + lane; i < min(start + size, end); i += 32) sum += f(i);
    return block_sum(warp_sums, sum);
}

template <class T>
struct SearchResult {
    int index;
    T before;  // This is the exclusive prefix sum at `index`.
};

// Finds the first index at which the prefix sum of f exceeds `target`, by a 32-ary search that starts from the
// `warp_sums` of `block_sum`. If rounding keeps the total below the target, this returns the last index where f is
// positive.
template <class T, class F>
__device__ inline SearchResult<T> search_prefix_sum(T (&warp_sums)[32], int count, T target, F f) {
    const int lane = threadIdx.x % 32;
    int first = 0, end = count, size = (count + 31) / 32;
    T before = 0;
    while (true) {
        const T part_sum = warp_sums[lane];
        T inclusive_sum = part_sum;
#pragma unroll
        for (int offset = 1; offset < 32; offset *= 2) {
            const T left = __shfl_up_sync(FULL_MASK, inclusive_sum, offset);
            if (lane >= offset) inclusive_sum += left;
        }
        const u32 nonzero = __ballot_sync(FULL_MASK, part_sum > 0);
        const u32 exceeding = __ballot_sync(FULL_MASK, before + inclusive_sum > target) & nonzero;
        const int part = exceeding ? __ffs(exceeding) - 1 : max(31 - __clz(nonzero), 0);
        const T left = __shfl_sync(FULL_MASK, inclusive_sum, max(part - 1, 0));
        if (part > 0) before += left;
        first += part * size;
        if (size == 1) return {first, before};
        end = min(first + size, end);
        size = (size + 31) / 32;
        block_sum(warp_sums, first, size, end, f);
    }
}

// Returns the sort key at which the cumulative `weight`, from the likeliest token on, exceeds `target_of(total)`. Keys
// below `min_key` are ignored. Each round builds a histogram of one digit of the keys.
template <class Weight, class Target>
__device__ inline u64 radix_select(const LogitsRow& row, u64 min_key, Weight weight, Target target_of) {
    __shared__ u32 sums[1 << RADIX_BITS], counts[1 << RADIX_BITS], warp_sums[32];
    constexpr int LAST = (1 << RADIX_BITS) - 1;
    u64 prefix = 0;
    u32 target = 0;
    for (int shift = (RADIX_DIGITS - 1) * RADIX_BITS;; shift -= RADIX_BITS) {
        for (int i = threadIdx.x; i <= LAST; i += SAMPLING_THREADS) sums[i] = counts[i] = 0;
        __syncthreads();
        for (int start = threadIdx.x; start < row.vocab_size; start += SAMPLING_THREADS * LOADS_IN_FLIGHT) {
            float x[LOADS_IN_FLIGHT];
#pragma unroll
            for (int i = 0; i < LOADS_IN_FLIGHT; i++)
                x[i] = row.logits[min(start + SAMPLING_THREADS * i, row.vocab_size - 1)];
#pragma unroll
            for (int i = 0; i < LOADS_IN_FLIGHT; i++) {
                const int id = start + SAMPLING_THREADS * i;
                const u64 key = row.sort_key(id, x[i]);
                const u32 amount = id < row.vocab_size ? weight(x[i]) : 0;
                if (amount == 0 || key < min_key || key >> (shift + RADIX_BITS) != prefix) continue;
                const int digit = (int)(key >> shift) & LAST;
                atomicAdd(&sums[digit], amount);
                atomicAdd(&counts[digit], 1u);
            }
        }
        __syncthreads();
        const auto descending = [&](int i) { return sums[LAST - i]; };
        const u32 total = block_sum(warp_sums, 0, (LAST + 1) / 32, LAST + 1, descending);
        if (shift == (RADIX_DIGITS - 1) * RADIX_BITS) target = target_of(total);
        const SearchResult<u32> found = search_prefix_sum(warp_sums, LAST + 1, target, descending);
        target -= found.before;
        prefix = prefix << RADIX_BITS | (LAST - found.index);
        const bool is_unique = counts[LAST - found.index] == 1;
        __syncthreads();
        if (is_unique || shift == 0) return prefix << shift;
    }
}

// Finds the maximum logit and returns the softmax denominator, in one pass over the row. Unless `weighted_gaps` is
// null, it gets this lane's part of the sum of exp(logit) * gap(logit), from which the entropy follows.
__device__ inline float softmax_denominator(LogitsRow& row, float (&warp_sums)[32], float* weighted_gaps = nullptr) {
    __shared__ float max_logit[32];
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, size = (row.vocab_size + 31) / 32;
    const int end = min((warp + 1) * size, row.vocab_size);
    const float scale = LOG2_E * row.inverse_temperature;
    float lane_max = MIN_SCORE, sum = 0.0f, gaps = 0.0f;
    for (int id = warp * size + lane; id < end; id += 32 * LOADS_IN_FLIGHT) {
        float x[LOADS_IN_FLIGHT], before = lane_max;
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) x[i] = id + 32 * i < end ? row.logits[id + 32 * i] : 2.0f * MIN_SCORE;
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) lane_max = fmaxf(lane_max, x[i]);
        const float rescale = fast_exp2((before - lane_max) * scale);
        gaps = rescale * (gaps + (lane_max - before) * sum);
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) {
            const float weight = fast_exp2((x[i] - lane_max) * scale);
            // The intrinsic gives the sum the same bits with and without the gaps.
            sum = __fmaf_rn(sum, i == 0 ? rescale : 1.0f, weight);
            gaps += weight * (lane_max - x[i]);
        }
    }
    const float max_of_warp = warp_max(lane_max);
    if (lane == 0) max_logit[warp] = max_of_warp;
    __syncthreads();
    row.max_logit = warp_max(max_logit[lane]);
    const float rescale = fast_exp2((lane_max - row.max_logit) * scale);
    if (weighted_gaps) *weighted_gaps = rescale * (gaps + (row.max_logit - lane_max) * sum) * row.inverse_temperature;
    sum = warp_sum(sum * rescale);
    if (lane == 0) warp_sums[warp] = sum;
    __syncthreads();
    return warp_sum(warp_sums[lane]);
}

// Returns the lowest sort key that survives min-p, top-k and top-p, or 0 if all do. `sum` is the full denominator.
__device__ inline u64 min_kept_key(const LogitsRow& row, const SamplingParams& params, float sum) {
    const float to_fixed_point = FIXED_POINT_ONE / sum;
    u64 min_key = 0;
    if (params.min_p > 0.0f) {
        const float steps = fminf(-logf(params.min_p) * STEPS_PER_NAT + 0.5f, MAX_STEPS);
        min_key = ~((u64)steps << 2 * RADIX_BITS | ID_MASK) & KEY_MASK;
    }
    // Top-k and top-p share a loop, so that `radix_select` is inlined only once.
#pragma unroll 1
    for (int is_top_p = 0; is_top_p < 2; is_top_p++) {
        if (is_top_p ? params.top_p >= 1.0f : params.top_k == 0) continue;
        const auto weight = [&](float logit) { return is_top_p ? (u32)(row.exp(logit) * to_fixed_point + 0.5f) : 1u; };
        const auto target = [&](u32 total) {
            return (is_top_p ? max((u32)(params.top_p * total), 1u) : (u32)params.top_k) - 1;
        };
        min_key = radix_select(row, min_key, weight, target);
    }
    return min_key;
}
