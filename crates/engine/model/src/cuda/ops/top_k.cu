// Next-token distributions that are reduced to k + 1 classes for distillation: k tokens, and the rest of the
// vocabulary. One block handles one row of logits. The kernels that take the tokens overwrite their logits with
// MIN_SCORE, so that a pass over the row sees only the rest, however large k is.
#include "sampling.cuh"

// At this temperature, sort keys tell logits apart down to 128 below the maximum.
constexpr float SELECTION_TEMPERATURE = 4.0f;

__device__ inline float row_max(const float* logits, int vocab_size) {
    __shared__ float warp_maxima[32];
    float maximum = MIN_SCORE;
#pragma unroll 8
    for (int id = threadIdx.x; id < vocab_size; id += SAMPLING_THREADS) maximum = fmaxf(maximum, logits[id]);
    maximum = warp_max(maximum);
    if (threadIdx.x % 32 == 0) warp_maxima[threadIdx.x / 32] = maximum;
    __syncthreads();
    return warp_max(warp_maxima[threadIdx.x % 32]);
}

// Writes each row's k likeliest tokens to `tokens` [rows, k]. The set is deterministic, but its order is not.
//
// Grid: (rows), 1024 threads.
KERNEL(SAMPLING_THREADS, 1)
select_top_k(const float* logits, int* tokens, int k, int vocab_size) {
    __shared__ u32 selected;
    if (threadIdx.x == 0) selected = 0;
    logits += (size_t)blockIdx.x * vocab_size;
    const LogitsRow row = {logits, vocab_size, row_max(logits, vocab_size), 1.0f / SELECTION_TEMPERATURE};
    const u64 min_key = radix_select(row, 0, [](float) { return 1u; }, [&](u32) { return (u32)k - 1; });

    for (int start = threadIdx.x; start < vocab_size; start += SAMPLING_THREADS * LOADS_IN_FLIGHT) {
        float x[LOADS_IN_FLIGHT];
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) x[i] = logits[min(start + SAMPLING_THREADS * i, vocab_size - 1)];
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) {
            const int id = start + SAMPLING_THREADS * i;
            if (id >= vocab_size || row.sort_key(id, x[i]) < min_key) continue;
            const u32 slot = atomicAdd(&selected, 1u);
            if (slot < k) tokens[(size_t)blockIdx.x * k + slot] = id;
        }
    }
}

// Writes the log-probs of `tokens` [rows, k], and then that of the rest, to `logprobs` [rows, k + 1]. The rest is
// summed relative to its own maximum, so it stays accurate where it is tiny.
//
// Grid: (rows), 1024 threads.
KERNEL(SAMPLING_THREADS, 1)
top_k_logprobs(float* logits, float temperature, const int* tokens, float* logprobs, int k, int vocab_size) {
    __shared__ float warp_sums[32];
    logits += (size_t)blockIdx.x * vocab_size;
    tokens += (size_t)blockIdx.x * k;
    logprobs += (size_t)blockIdx.x * (k + 1);
    LogitsRow row = {logits, vocab_size, 0.0f, 1.0f / temperature};
    const float log_total = logf(softmax_denominator(row, warp_sums));

    for (int i = threadIdx.x; i < k; i += SAMPLING_THREADS) {
        const int token = tokens[i];
        logprobs[i] = -row.gap(logits[token]) - log_total;
        logits[token] = MIN_SCORE;
    }
    __syncthreads();

    LogitsRow rest = row;
    const float log_rest = logf(softmax_denominator(rest, warp_sums));
    if (threadIdx.x == 0) logprobs[k] = log_rest - row.gap(rest.max_logit) - log_total;
}

// The derivatives of one row, each divided by the temperature of its log-prob.
struct RowGrads {
    float target;     // This is the derivative for the target's own log-prob.
    float class_sum;  // This is the sum of the derivatives of all k + 1 classes.
    float rest;       // This is the derivative for the rest, divided by its probability.
};

// Writes the loss's gradient for the logits to `d_logits` [rows, stride]. For a token of class c it is
// d_c p / p_c - p sum(d), plus the target's term. `token_grads` [rows, k] has d_c of `tokens`. In rows whose target has
// a derivative, `d_logits` must already hold what `token_logprobs` writes there.
//
// Grid: (rows), 1024 threads.
KERNEL(SAMPLING_THREADS, 1)
top_k_logprobs_backward(float* logits, float temperature, const int* tokens, const float* token_grads,
                        const RowGrads* row_grads, bf16* d_logits, int k, int vocab_size, int stride) {
    __shared__ float warp_sums[32];
    logits += (size_t)blockIdx.x * vocab_size;
    tokens += (size_t)blockIdx.x * k;
    token_grads += (size_t)blockIdx.x * k;
    d_logits += (size_t)blockIdx.x * stride;
    const RowGrads grads = row_grads[blockIdx.x];
    LogitsRow row = {logits, vocab_size, 0.0f, 1.0f / temperature};
    const float inverse_total = 1.0f / softmax_denominator(row, warp_sums);
    const auto target_term = [&](int id) { return grads.target == 0.0f ? 0.0f : grads.target * to_float(d_logits[id]); };

    for (int i = threadIdx.x; i < k; i += SAMPLING_THREADS) {
        const int token = tokens[i];
        const float probability = row.exp(logits[token]) * inverse_total;
        d_logits[token] = to_bf16(token_grads[i] - probability * grads.class_sum + target_term(token));
        logits[token] = MIN_SCORE;
    }
    __syncthreads();

    const float rest_scale = (grads.rest - grads.class_sum) * inverse_total;
    for (int start = threadIdx.x; start < vocab_size; start += SAMPLING_THREADS * LOADS_IN_FLIGHT) {
        float x[LOADS_IN_FLIGHT], target_terms[LOADS_IN_FLIGHT];
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) {
            const int id = start + SAMPLING_THREADS * i;
            x[i] = id < vocab_size ? logits[id] : MIN_SCORE;
            target_terms[i] = id < vocab_size ? target_term(id) : 0.0f;
        }
#pragma unroll
        for (int i = 0; i < LOADS_IN_FLIGHT; i++) {
            if (x[i] == MIN_SCORE) continue;
            d_logits[start + SAMPLING_THREADS * i] = to_bf16(rest_scale * row.exp(x[i]) + target_terms[i]);
        }
    }
}
