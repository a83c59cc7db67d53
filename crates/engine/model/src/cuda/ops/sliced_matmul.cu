// The matmul of sampling: x [W; A]^T, in slices of the k dimension that depend only on the matrix. The kernels of
// `linear_output.cu` add the slices in order, so a token's bits don't depend on its batch. LoRA's A is only more rows
// of the matrix.
//
// The weights are the 64-row operand of each warpgroup, so few tokens waste no tensor core time. They don't depend on
// the previous kernel, so a block fills its stages with them while that kernel still runs.
//
// Grid: (rows / TOKENS, (out_features + lora_cols) / 128, slices), 256 threads.
#include "warpgroup.cuh"

struct SlicedMatmulArgs {
    const bf16* x;       // [rows, in_features]
    const bf16* w;       // [out_features, w_stride]
    const bf16* lora_a;  // [lora_cols, in_features]
    float* y;            // [slices, rows, out_features + lora_cols]
    int rows, in_features, out_features, lora_cols, w_stride;
};

constexpr int BLOCK_OUTPUTS = 128;
// Two blocks fit on one of Hopper's SMs, so that those of two kernels overlap.
constexpr int SHARED_BYTES = (HOPPER ? 112 : 96) * 1024;

template <int TOKENS>
struct Stage {
    bf16 w[BLOCK_OUTPUTS * TILE_WIDTH];
    bf16 x[TOKENS * TILE_WIDTH];
};

// Rows past the end repeat the last one, and their results aren't stored.
__device__ inline const bf16* weight_row(const SlicedMatmulArgs& args, int row) {
    const int output = min((int)blockIdx.y * BLOCK_OUTPUTS + row, args.out_features + args.lora_cols - 1);
    if (output < args.out_features) return args.w + (size_t)output * args.w_stride;
    return args.lora_a + (size_t)(output - args.out_features) * args.in_features;
}

template <int TOKENS>
__device__ inline void store_slice(const SlicedMatmulArgs& args, const float (&d)[TOKENS / 8][4]) {
    const int outputs = args.out_features + args.lora_cols;
    const int output = blockIdx.y * BLOCK_OUTPUTS + threadIdx.x / 32 * 16 + threadIdx.x % 32 / 4;
    const int first_token = blockIdx.x * TOKENS + threadIdx.x % 4 * 2;
    float* const y = args.y + ((size_t)blockIdx.z * args.rows + first_token) * outputs + output;
#pragma unroll
    for (int i = 0; i < TOKENS / 2; i++) {
        const int token = i / 4 * 8 + i % 2, below = i / 2 % 2 * 8;
        if (first_token + token < args.rows && output + below < outputs) y[token * outputs + below] = d[i / 4][i % 4];
    }
}

template <int TOKENS>
__device__ inline void sliced_matmul(const SlicedMatmulArgs& args) {
    constexpr int STAGES = SHARED_BYTES / sizeof(Stage<TOKENS>);
    extern __shared__ __align__(1024) bf16 shared[];
    Stage<TOKENS>* const stages = (Stage<TOKENS>*)shared;
    const int tiles = args.in_features / TILE_WIDTH;
    const int first_tile = blockIdx.z * tiles / gridDim.z, steps = (blockIdx.z + 1) * tiles / gridDim.z - first_tile;

    // A thread copies the same vector of every 32nd row.
    const int row = threadIdx.x / 8, vector = threadIdx.x % 8, column = first_tile * TILE_WIDTH + 8 * vector;
    const int offset = swizzled(row, vector);
    const bf16* weights[BLOCK_OUTPUTS / 32];
#pragma unroll
    for (int i = 0; i < BLOCK_OUTPUTS / 32; i++) weights[i] = weight_row(args, row + 32 * i) + column;
    const auto load_weights = [&](Stage<TOKENS>& stage, int step) {
#pragma unroll
        for (int i = 0; i < BLOCK_OUTPUTS / 32; i++)
            cp_async_streaming(stage.w + offset + 32 * TILE_WIDTH * i, weights[i] + step * TILE_WIDTH);
    };
    const auto load_x = [&](Stage<TOKENS>& stage, int step) {
#pragma unroll
        for (int i = 0; i < TOKENS / 32; i++) {
            const int token = blockIdx.x * TOKENS + row + 32 * i;
            const bf16* const src = args.x + min(token, args.rows - 1) * args.in_features + column + step * TILE_WIDTH;
            cp_async_streaming(stage.x + offset + 32 * TILE_WIDTH * i, src, token < args.rows ? 16 : 0);
        }
    };

    let_next_kernel_start();
    for (int step = 0; step < min(STAGES, steps); step++) load_weights(stages[step], step);
    wait_for_previous_kernel();
    for (int step = 0; step < STAGES; step++) {
        if (step < steps) load_x(stages[step], step);
        cp_async_commit();
    }

    float d[TOKENS / 8][4] = {};
    for (int step = 0; step < steps; step++) {
        Stage<TOKENS>& stage = stages[step % STAGES];
        cp_async_wait<STAGES - 1>();
        publish_tiles();
        start_matmul_nt(d, stage.w + threadIdx.x / 128 * 64 * TILE_WIDTH, stage.x);
        finish_matmul(d);
        if (step + STAGES < steps) {
            __syncthreads();
            load_weights(stage, step + STAGES);
            load_x(stage, step + STAGES);
        }
        cp_async_commit();
    }
    store_slice<TOKENS>(args, d);
}

KERNEL(256, 4)
sliced_matmul_32(SlicedMatmulArgs args) { sliced_matmul<32>(args); }
KERNEL(256, 2)
sliced_matmul_64(SlicedMatmulArgs args) { sliced_matmul<64>(args); }
KERNEL(256, 2)
sliced_matmul_128(SlicedMatmulArgs args) { sliced_matmul<128>(args); }
