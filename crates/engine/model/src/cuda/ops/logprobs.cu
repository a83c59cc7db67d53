#include "sampling.cuh"

// A fused cross-entropy. It writes each target token's log-prob and its row's entropy, for the distribution that
// `sample_tokens` uses. Unless it is null, `d_logits` [rows, stride] gets the log-prob's gradient times the
// temperature, which is one_hot(token) - p. The subtraction happens in f32, because bf16 would lose it where p is close
// to 1.
//
// Grid: (rows), 1024 threads.
KERNEL(SAMPLING_THREADS, 1)
token_logprobs(const float* logits, float temperature, float top_p, float min_p, int top_k, const int* tokens,
               float2* out, bf16* d_logits, int vocab_size, int stride) {
    __shared__ float warp_sums[32];
    SamplingParams params = {};
    params.top_p = top_p;
    params.min_p = min_p;
    params.top_k = top_k;
    LogitsRow row = {logits + (size_t)blockIdx.x * vocab_size, vocab_size, 0.0f, 1.0f / temperature};
    const int token = tokens[blockIdx.x];
    float lane_gaps;
    const float total = softmax_denominator(row, warp_sums, &lane_gaps);
    const u64 min_key = min_kept_key(row, params, total);
    const auto kept_exp = [&](int id) {
        const float logit = row.logits[id];
        return row.sort_key(id, logit) >= min_key ? row.exp(logit) : 0.0f;
    };
    const auto weighted_gap = [&](int id) { return kept_exp(id) * row.gap(row.logits[id]); };
    const int size = (vocab_size + 31) / 32;
    float sum = min_key > 0 ? block_sum(warp_sums, 0, size, vocab_size, kept_exp) : total;
    float weighted_gaps =
        min_key > 0 ? block_sum(warp_sums, 0, size, vocab_size, weighted_gap) : block_sum(warp_sums, lane_gaps);
    const float token_gap = row.gap(row.logits[token]);
    if (row.sort_key(token, row.logits[token]) < min_key) {
        sum += row.exp(row.logits[token]);
        weighted_gaps += row.exp(row.logits[token]) * token_gap;
    }
    const float logprob = -token_gap - logf(sum);
    if (threadIdx.x == 0) out[blockIdx.x] = {logprob, logf(sum) + weighted_gaps / sum};
    if (!d_logits) return;
    const float scale = -1.0f / sum;
    for (int id = 2 * threadIdx.x; id < vocab_size; id += 2 * SAMPLING_THREADS) {
        const auto value = [&](int id) {
            return id == token ? -expm1f(logprob) : id < vocab_size ? scale * kept_exp(id) : 0.0f;
        };
        *(u32*)(d_logits + (size_t)blockIdx.x * stride + id) = pack_bf16(value(id), value(id + 1));
    }
}

// Computes d [rows, hidden], the loss's gradient for the final hidden states. `hidden_grads` [targets, hidden] has the
// gradient of each log-prob, and a row's targets run from `starts[row]` to `starts[row + 1]`.
//
// Grid: (rows), 128 threads.
KERNEL(128, 8)
token_logprobs_backward(const float* hidden_grads, const float* logprob_grads, const int* starts, bf16* d, int hidden) {
    const int first = starts[blockIdx.x], end = starts[blockIdx.x + 1];
    for (int i = 2 * threadIdx.x; i < hidden; i += 256) {
        float2 sum = {0.0f, 0.0f};
        for (int t = first; t < end; t++) {
            const float2 x = *(const float2*)(hidden_grads + (size_t)t * hidden + i);
            sum = {sum.x + logprob_grads[t] * x.x, sum.y + logprob_grads[t] * x.y};
        }
        *(u32*)(d + (size_t)blockIdx.x * hidden + i) = pack_bf16(sum.x, sum.y);
    }
}
