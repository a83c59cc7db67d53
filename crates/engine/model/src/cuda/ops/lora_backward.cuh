// The input side of a LoRA layer's backward pass, as a prologue for elementwise kernels.
//
// The matmul with [W, scale * B] has left [dx, u] in each row, where u is the gradient of dropout(x) A^T. This adds
// dropout(u A) to dx for all fused modules, on the tensor cores and without a round trip through memory. It also writes
// each module's masked x, from which cuBLASLt computes dA.
//
// Grid: (in_features / 64, rows / 64), 128 threads. Each warp has 16 rows, so a block's warps share their columns of A.
#pragma once
#include "dropout.cuh"

struct LoraBackwardArgs {
    bf16* dx;            // [rows, in_features + lora_cols]
    const bf16* lora_a;  // [lora_cols, in_features]
    bf16* masked_x;      // [modules, rows, in_features]
    int rows, in_features, lora_cols;
    LoraDropout dropout;

    __device__ size_t offset(int row, int column) const { return (size_t)row * (in_features + lora_cols) + column; }
};

// A lane holds four vectors of eight consecutive columns, one for each register of an MMA accumulator.
__device__ inline int vector_row(int vector) {
    return 64 * blockIdx.y + threadIdx.x / 32 * 16 + threadIdx.x % 32 / 4 + vector / 2 * 8;
}
__device__ inline int vector_column(int vector) { return 64 * blockIdx.x + vector % 2 * 32 + threadIdx.x % 4 * 8; }

// Packs element j of two vectors of eight bf16 into one register.
__device__ inline u32 interleave_bf16(uint4 first, uint4 second, int j) {
    const u32 low[4] = {first.x, first.y, first.z, first.w}, high[4] = {second.x, second.y, second.z, second.w};
    return __byte_perm(low[j / 2], high[j / 2], j % 2 ? 0x7632 : 0x5410);
}

// Computes u A over the LoRA columns from `begin` to `end`. acc[j][vector] is element j of one of the lane's vectors.
//
// Both n and k are permuted, so that all loads are vectors: MMA j takes every eighth column of A from column j on, and
// a lane takes four consecutive k.
__device__ inline void lora_input_gradient(float (&acc)[8][4], const LoraBackwardArgs& args, int begin, int end) {
    const int quad = threadIdx.x % 32 / 4, quad_lane = threadIdx.x % 4;
    const bf16* const a_columns = args.lora_a + 64 * blockIdx.x + quad % 2 * 32 + quad / 2 * 8;
#pragma unroll 1
    for (int start = begin; start < end; start += 16) {
        const int k = start + 4 * quad_lane;
        uint2 u[2] = {};
        uint4 a[4] = {};
        if (k < end) {
#pragma unroll
            for (int r = 0; r < 2; r++) {
                const int row = min(vector_row(2 * r), args.rows - 1);
                u[r] = *(const uint2*)(args.dx + args.offset(row, args.in_features + k));
            }
#pragma unroll
            for (int i = 0; i < 4; i++) a[i] = *(const uint4*)(a_columns + (size_t)(k + i) * args.in_features);
        }
#pragma unroll
        for (int j = 0; j < 8; j++)
            mma(acc[j], u[0].x, u[1].x, u[0].y, u[1].y, interleave_bf16(a[0], a[1], j), interleave_bf16(a[2], a[3], j));
    }
}

// `consume(row, column, dx)` gets the complete gradient of eight consecutive elements of x, and returns these elements
// in bf16. The layer has at most MODULES modules.
template <int MODULES, class Consume>
__device__ inline void lora_backward(const LoraBackwardArgs& args, Consume consume) {
    const LoraDropout& dropout = args.dropout;
    float lora_dx[4][8] = {};
    u32 keep[MODULES][4] = {};
#pragma unroll
    for (int module = 0; module < MODULES; module++) {
        if (module >= dropout.modules) break;
        float acc[8][4] = {};
        lora_input_gradient(acc, args, module > 0 ? dropout.ends[module - 1] : 0, dropout.ends[module]);
#pragma unroll
        for (int vector = 0; vector < 4; vector++) {
            const int row = min(vector_row(vector), args.rows - 1);
            keep[module][vector] = dropout.keep_bits(module, row, vector_column(vector));
#pragma unroll
            for (int j = 0; j < 8; j++)
                if (keep[module][vector] & 1 << j) lora_dx[vector][j] += acc[j][vector];
        }
    }

#pragma unroll
    for (int vector = 0; vector < 4; vector++) {
        const int row = vector_row(vector), column = vector_column(vector);
        if (row >= args.rows) break;
        float dx[8];
        unpack_bf16(*(const uint4*)(args.dx + args.offset(row, column)), dx);
#pragma unroll
        for (int j = 0; j < 8; j++) dx[j] += dropout.scale * lora_dx[vector][j];

        const uint4 x = consume(row, column, dx);
#pragma unroll
        for (int module = 0; module < MODULES; module++) {
            bf16* const dst = args.masked_x + ((size_t)module * args.rows + row) * args.in_features + column;
            if (module < dropout.modules) *(uint4*)dst = apply_keep_bits(x, keep[module][vector]);
        }
    }
}
