#pragma once
#include "dropout.cuh"

// The input of a linear layer with fused LoRA. Each row holds x and then the down-projection x A^T (vLLM's "shrink").
// The weights are [W, scale * B], so a single matmul gives W x + scale * B A x, accumulated in f32.
struct LinearInput {
    bf16* x;             // [rows, in_features + lora_cols]
    const bf16* lora_a;  // [lora_cols, in_features]: the stacked A of all modules that share x
    float* partials;     // [column tiles, rows, lora_cols]: the split-K workspace
    u32* counters;       // [row tiles]: these are zero before and after a launch
    int rows;
    int in_features;  // This is a multiple of 64.
    int lora_cols;    // This is a multiple of 8, and 0 without an adapter.
    LoraDropout dropout;
};

constexpr int BLOCK_ROWS = 16;
constexpr int BLOCK_COLUMNS = 256;
constexpr int BLOCK_WARPS = 8;

// Returns whether this block is the last of its row tile to finish. The fences then make the other blocks' partial sums
// visible to it.
__device__ inline bool is_last_block(u32* counter) {
    __shared__ bool is_last;
    __syncthreads();
    if (threadIdx.x == 0) {
        __threadfence();
        is_last = atomicAdd(counter, 1) == gridDim.x - 1;
        if (is_last) *counter = 0;
        __threadfence();
    }
    __syncthreads();
    return is_last;
}

__device__ inline int column_tiles(const LinearInput& out) { return (out.in_features + BLOCK_COLUMNS - 1) / BLOCK_COLUMNS; }

// Adds the split-K partial sums of x A^T in a fixed order. Only the last block to finish a tile of rows calls this.
__device__ inline void reduce_split_k(const LinearInput& out, int first_row) {
    const int pairs = min(BLOCK_ROWS, out.rows - first_row) * out.lora_cols / 2;
    for (int i = threadIdx.x; i < pairs; i += 32 * BLOCK_WARPS) {
        const float* src = out.partials + (size_t)first_row * out.lora_cols + 2 * i;
        float2 sum = {0.0f, 0.0f};
#pragma unroll 4
        for (int split = 0; split < column_tiles(out); split++) {
            const float2 part = __ldcg((const float2*)(src + (size_t)split * out.rows * out.lora_cols));
            sum.x += part.x;
            sum.y += part.y;
        }
        if (out.dropout.row_keys) sum = {sum.x * out.dropout.scale, sum.y * out.dropout.scale};
        const int row = first_row + 2 * i / out.lora_cols, lora_column = out.in_features + 2 * i % out.lora_cols;
        *(u32*)(out.x + (size_t)row * (out.in_features + out.lora_cols) + lora_column) = pack_bf16(sum.x, sum.y);
    }
}

// Writes one tile of 256 columns of x, and its partial sums of dropout(x) A^T. See `write_linear_input`.
template <int MODULES, class Values>
__device__ inline void write_column_tile(const LinearInput& out, int column_tile, Values values) {
    // With dropout, each module has its own masked tile of x. The padding avoids bank conflicts.
    __shared__ __align__(16) bf16 tiles[MODULES][BLOCK_ROWS][BLOCK_COLUMNS + 32];
    const LoraDropout& dropout = out.dropout;
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, quad = lane / 4, quad_lane = lane % 4;
    const int first_row = blockIdx.y * BLOCK_ROWS, first_column = column_tile * BLOCK_COLUMNS;
    const int steps = min(BLOCK_COLUMNS, out.in_features - first_column) / 32;
    uint4 a[BLOCK_COLUMNS / 32];
    const auto load_a = [&](int lora_column) {
        const bf16* src = out.lora_a + (size_t)(lora_column + quad) * out.in_features + first_column + 8 * quad_lane;
#pragma unroll
        for (int i = 0; i < BLOCK_COLUMNS / 32; i++)
            if (i < steps) a[i] = *(const uint4*)(src + 32 * i);
    };
    // Prefetch A, so that it arrives while x is computed.
    int lora_column = 8 * warp;
    if (lora_column < out.lora_cols) load_a(lora_column);

    for (int r = warp; r < BLOCK_ROWS; r += BLOCK_WARPS) {
        const int row = first_row + r, column = first_column + 8 * lane;
        uint4 rounded = {0, 0, 0, 0};
        if (row < out.rows) {
            float x[8];
            values(row, min(column, out.in_features - 8), x);
            rounded = pack_bf16(x);
            if (column < out.in_features)
                *(uint4*)(out.x + (size_t)row * (out.in_features + out.lora_cols) + column) = rounded;
        }
        if (!dropout.row_keys) {
            *(uint4*)&tiles[0][r][8 * lane] = rounded;
            continue;
        }
#pragma unroll
        for (int module = 0; module < MODULES; module++) {
            if (module >= dropout.modules) break;
            const u32 keep = dropout.keep_bits(module, min(row, out.rows - 1), column);
            *(uint4*)&tiles[module][r][8 * lane] = apply_keep_bits(rounded, keep);
        }
    }
    if (out.lora_cols == 0) return;
    __syncthreads();

    for (; lora_column < out.lora_cols; lora_column += 8 * BLOCK_WARPS) {
        const auto& tile = tiles[MODULES > 1 && dropout.row_keys ? dropout.module_of(lora_column) : 0];
        float d[4] = {};
#pragma unroll
        for (int i = 0; i < BLOCK_COLUMNS / 32; i++) {
            const int column = 32 * i + 8 * quad_lane;
            if (i < steps) mma(d, *(const uint4*)&tile[quad][column], *(const uint4*)&tile[quad + 8][column], a[i]);
        }
        if (lora_column + 8 * BLOCK_WARPS < out.lora_cols) load_a(lora_column + 8 * BLOCK_WARPS);
        const int row = first_row + quad;
        float* dst = out.partials + ((size_t)column_tile * out.rows + row) * out.lora_cols + lora_column + 2 * quad_lane;
        if (row < out.rows) *(float2*)dst = {d[0], d[1]};
        if (row + 8 < out.rows) *(float2*)(dst + 8 * out.lora_cols) = {d[2], d[3]};
    }
}

// A block calls this after its last tile.
__device__ inline void finish_linear_input(const LinearInput& out) {
    if (out.lora_cols > 0 && is_last_block(&out.counters[blockIdx.y])) reduce_split_k(out, blockIdx.y * BLOCK_ROWS);
}

// The epilogue of every kernel that feeds a linear layer. It writes x and dropout(x) A^T.
//
// `values(row, column, x)` computes eight consecutive elements of x, and a whole warp calls it for the same row. Each
// block multiplies its tile of x by the same columns of A (split-K). The blocks of one row tile are adjacent in the
// grid, so that the inputs that they share stay in the L2 cache. At most MODULES LoRA modules share x.
//
// Grid: (in_features / 256, rows / 16), 256 threads.
template <int MODULES = 1, class Values>
__device__ inline void write_linear_input(const LinearInput& out, Values values) {
    write_column_tile<MODULES>(out, blockIdx.x, values);
    finish_linear_input(out);
}
