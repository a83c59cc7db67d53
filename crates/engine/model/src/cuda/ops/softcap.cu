#include "common.cuh"

constexpr int LOGITS_PER_THREAD = 4;

__device__ inline int token_of_thread(int i) { return (blockIdx.x * LOGITS_PER_THREAD + i) * 256 + threadIdx.x; }

// Replaces the logits [rows, vocab_size] with cap * tanh(logit / cap). `slopes` [rows, stride] gets the derivative,
// unless it is null. The backward pass can't derive that from the logits, because masks and top-k overwrite them.
//
// Grid: (vocab_size / 1024, rows), 256 threads.
KERNEL(256, 6)
softcap(float* logits, float cap, bf16* slopes, int vocab_size, int stride) {
    logits += (size_t)blockIdx.y * vocab_size;
    float x[LOGITS_PER_THREAD];
#pragma unroll
    for (int i = 0; i < LOGITS_PER_THREAD; i++) x[i] = token_of_thread(i) < vocab_size ? logits[token_of_thread(i)] : 0.0f;
#pragma unroll
    for (int i = 0; i < LOGITS_PER_THREAD; i++) {
        const int token = token_of_thread(i);
        if (token >= vocab_size) return;
        const float tanh = 2.0f * sigmoid(__fdividef(2.0f * x[i], cap)) - 1.0f;
        logits[token] = cap * tanh;
        if (slopes) slopes[(size_t)blockIdx.y * stride + token] = to_bf16(1.0f - tanh * tanh);
    }
}

// Multiplies the gradients of the capped logits, [rows, stride], by the slopes, with the same grid.
KERNEL(256, 6)
softcap_backward(bf16* d_logits, const bf16* slopes, int vocab_size, int stride) {
    const size_t start = (size_t)blockIdx.y * stride;
    float x[LOGITS_PER_THREAD];
#pragma unroll
    for (int i = 0; i < LOGITS_PER_THREAD; i++) {
        const int token = token_of_thread(i);
        x[i] = token < vocab_size ? to_float(d_logits[start + token]) * to_float(slopes[start + token]) : 0.0f;
    }
#pragma unroll
    for (int i = 0; i < LOGITS_PER_THREAD; i++)
        if (token_of_thread(i) < vocab_size) d_logits[start + token_of_thread(i)] = to_bf16(x[i]);
}
