#include "sampling.cuh"

struct SampledToken {
    int token;
    float logprob;
};

// Samples one token per row by inverse transform sampling in the order of token IDs, or computes a given token's
// log-prob.
//
// Grid: (rows), 1024 threads.
KERNEL(SAMPLING_THREADS, 1)
sample_tokens(const SamplingParams* all_params, SampledToken* sampled, int vocab_size) {
    __shared__ float warp_sums[32];
    SamplingParams params = all_params[blockIdx.x];
    if (!params.logits) return;
    const bool greedy = params.temperature == 0.0f;
    LogitsRow row = {params.logits, vocab_size, 0.0f, greedy ? 1.0f : 1.0f / params.temperature};
    const float total = softmax_denominator(row, warp_sums);
    if (greedy) params = {1.0f, 1.0f, 0.0f, 0.0f, params.token < 0, params.token, params.logits};

    const u64 min_key = min_kept_key(row, params, total);
    const auto kept_exp = [&](int id) {
        const float logit = row.logits[id];
        return row.sort_key(id, logit) >= min_key ? row.exp(logit) : 0.0f;
    };
    float sum = min_key > 0 ? block_sum(warp_sums, 0, (vocab_size + 31) / 32, vocab_size, kept_exp) : total;
    const int token = params.token < 0 ? search_prefix_sum(warp_sums, vocab_size, params.uniform * sum, kept_exp).index
                                       : params.token;
    // A given token is always part of the distribution, so that its log-prob is finite.
    const float logit = row.logits[token];
    if (row.sort_key(token, logit) < min_key) sum += row.exp(logit);
    if (threadIdx.x > 0) return;
    sampled[blockIdx.x] = {token, -row.gap(logit) - logf(greedy ? total : sum)};
}

// Masks logits for constrained decoding. `allowed` [rows, words] has one bit per token.
//
// Grid: (vocab_size / 256, rows), 256 threads.
KERNEL(256, 1)
apply_token_bitmask(float* logits, const u32* allowed, int vocab_size, int words) {
    const int id = blockIdx.x * 256 + threadIdx.x;
    const u32* row = allowed + (u64)blockIdx.y * words;
    if (id < vocab_size && !(row[id / 32] >> id % 32 & 1)) logits[(u64)blockIdx.y * vocab_size + id] = -1e20f;
}

// Passes sampled tokens on without the host. Each of `tokens` is a row of `sampled`, and is replaced by that row's token.
//
// Grid: (rows / 128), 128 threads.
KERNEL(128, 8)
gather_tokens(const SampledToken* sampled, int* tokens, int rows) {
    const int row = blockIdx.x * 128 + threadIdx.x;
    if (row < rows) tokens[row] = sampled[tokens[row]].token;
}
