#include "quantized.cuh"

// Writes each token's embedding, times `scale`, to the residual stream h [rows, hidden]. Padding (-1) gives zeros.
//
// Grid: (rows), 128 threads.
KERNEL(128, 8)
embedding(const int* tokens, const bf16* table, float* h, int hidden, float scale) {
    const int token = tokens[blockIdx.x];
    for (int i = 8 * threadIdx.x; i < hidden; i += 8 * 128) {
        float x[8] = {};
        if (token >= 0) unpack_bf16(*(const uint4*)(table + (size_t)token * hidden + i), x);
#pragma unroll
        for (int j = 0; j < 8; j++) x[j] *= scale;
        float4* dst = (float4*)(h + (size_t)blockIdx.x * hidden + i);
        dst[0] = {x[0], x[1], x[2], x[3]};
        dst[1] = {x[4], x[5], x[6], x[7]};
    }
}

// The same lookup in a quantized table.
template <int BITS>
__device__ inline void quantized_embedding(const int* tokens, const QuantizedMatrix<BITS>& w, float* h, float scale) {
    const int token = tokens[blockIdx.x];
    float* const dst = h + (size_t)blockIdx.x * w.in_features;
    // One row of a tile is spread over the fragments of four lanes.
    for (int i = threadIdx.x; i < w.in_features / 8; i += 128) {
        const int tile = i / 4, quad_lane = i % 4;
        typename QuantizedMatrix<BITS>::Fragment fragment = {};
        if (token >= 0) fragment = w.load(token / QUANT_ROWS, tile, token % 8 * 4 + quad_lane);
        float x[8];
        unpack_bf16(token / 8 % 2 ? QuantizedMatrix<BITS>::dequantize(fragment, 1)
                                  : QuantizedMatrix<BITS>::dequantize(fragment, 0),
                    x);
#pragma unroll
        for (int j = 0; j < 8; j++) dst[8 * i + j] = token < 0 ? 0.0f : scale * x[j];
    }
}

KERNEL(128, 8)
embedding_q8(const int* tokens, QuantizedMatrix<8> w, float* h, float scale) {
    quantized_embedding(tokens, w, h, scale);
}
KERNEL(128, 8)
embedding_q4(const int* tokens, QuantizedMatrix<4> w, float* h, float scale) {
    quantized_embedding(tokens, w, h, scale);
}
