#include "quantized.cuh"

struct QuantizedMatmulArgs {
    const bf16* x;          // [rows, in_features + lora_cols]
    const bf16* lora_b;     // [out_features, lora_cols], multiplied by the LoRA scale
    const float* residual;  // [rows, out_features], or null
    void* y;                // [rows, out_features]
    int rows;
    int lora_cols;       // This is a multiple of 16.
    int is_f32;          // Otherwise y is bf16.
    int warps_per_tile;  // This is 1 or K_SPLITS.
};

// The k dimension is always reduced in four splits, which are added in order. So the bits are the same whether one warp
// computes all splits or four warps compute one each.
constexpr int K_SPLITS = 4;

// A warp's accumulators for 16 rows of W and 8 * GROUPS rows of x.
template <int GROUPS>
struct Accumulators {
    float values[GROUPS][4] = {};
};

// Returns this lane's row of x. It is clamped to the last row, and the repeated results aren't stored.
template <int GROUPS>
__device__ inline const bf16* row_of_x(const QuantizedMatmulArgs& args, int in_features, int group) {
    const int row = min((int)(8 * (blockIdx.x * GROUPS + group) + threadIdx.x % 32 / 4), args.rows - 1);
    return args.x + (size_t)row * (in_features + args.lora_cols);
}

// The main loop, over the tiles from `begin` to `end`. It is software-pipelined: each iteration prefetches the weights
// of the next. Indices are clamped, because a branch between the loads would serialize them.
template <int BITS, int GROUPS>
__device__ inline Accumulators<GROUPS> matmul_main_loop(const QuantizedMatrix<BITS>& w, const QuantizedMatmulArgs& args,
                                                        int tile_row, int begin, int end) {
    constexpr int PREFETCH = 4;
    const int lane = threadIdx.x % 32, last = max(end - 1, 0);
    typename QuantizedMatrix<BITS>::Fragment fragments[PREFETCH];
#pragma unroll
    for (int i = 0; i < PREFETCH; i++) fragments[i] = w.load(tile_row, min(begin + i, last), lane);
    Accumulators<GROUPS> acc;
#pragma unroll 1
    for (int start = begin; start < end; start += PREFETCH) {
        uint4 a[PREFETCH][2];
#pragma unroll
        for (int i = 0; i < PREFETCH; i++) {
            // A tile past the end gets scales of 0, so it adds nothing.
#pragma unroll
            for (u32& scale : fragments[i].scales) scale = start + i < end ? scale : 0;
            a[i][0] = QuantizedMatrix<BITS>::dequantize(fragments[i], 0);
            a[i][1] = QuantizedMatrix<BITS>::dequantize(fragments[i], 1);
        }
#pragma unroll
        for (int i = 0; i < PREFETCH; i++) fragments[i] = w.load(tile_row, min(start + PREFETCH + i, last), lane);
#pragma unroll
        for (int i = 0; i < PREFETCH; i++)
#pragma unroll
            for (int group = 0; group < GROUPS; group++) {
                const int column = min(start + i, last) * QUANT_COLUMNS + 8 * (lane % 4);
                mma(acc.values[group], a[i][0], a[i][1],
                    *(const uint4*)(row_of_x<GROUPS>(args, w.in_features, group) + column));
            }
    }
    return acc;
}

// Adds the LoRA up-projection (vLLM's "expand"), whose weights are bf16.
template <int GROUPS>
__device__ inline void add_lora(Accumulators<GROUPS>& acc, const QuantizedMatmulArgs& args, int tile_row,
                                int out_features, int in_features) {
    const int quad = threadIdx.x % 32 / 4, quad_lane = threadIdx.x % 4;
    for (int column = 2 * quad_lane; column < args.lora_cols; column += 16) {
        u32 a[4];
#pragma unroll
        for (int i = 0; i < 4; i++) {
            const int row = min(tile_row * QUANT_ROWS + quad + i % 2 * 8, out_features - 1);
            a[i] = *(const u32*)(args.lora_b + (size_t)row * args.lora_cols + column + i / 2 * 8);
        }
#pragma unroll
        for (int group = 0; group < GROUPS; group++) {
            const bf16* const x = row_of_x<GROUPS>(args, in_features, group) + in_features + column;
            mma(acc.values[group], a[0], a[1], a[2], a[3], *(const u32*)x, *(const u32*)(x + 8));
        }
    }
}

// y may alias the residual, so all loads are issued before the first store.
template <int GROUPS>
__device__ inline void store_output(Accumulators<GROUPS>& acc, const QuantizedMatmulArgs& args, int tile_row,
                                    int out_features) {
    const auto for_each_output = [&](auto work) {
#pragma unroll
        for (int i = 0; i < 4 * GROUPS; i++) {
            const int row = (blockIdx.x * GROUPS + i / 4) * 8 + threadIdx.x % 4 * 2 + i % 2;
            const int column = tile_row * QUANT_ROWS + threadIdx.x % 32 / 4 + i / 2 % 2 * 8;
            if (row < args.rows && column < out_features)
                work(acc.values[i / 4][i % 4], (size_t)row * out_features + column);
        }
    };
    if (args.residual) for_each_output([&](float& sum, size_t index) { sum += args.residual[index]; });
    if (args.is_f32)
        for_each_output([&](float sum, size_t index) { ((float*)args.y)[index] = sum; });
    else
        for_each_output([&](float sum, size_t index) { ((bf16*)args.y)[index] = to_bf16(sum); });
}

// Computes y = x [W, scale * B]^T for weight-only quantization (W4A16 or W8A16). Weights are dequantized in registers,
// and read once for every 8 * GROUPS rows of x.
//
// Grid: (rows / (8 * GROUPS), out_features * warps_per_tile / 64), 128 threads. Blocks that share weights are adjacent,
// so that those stay in the L2 cache.
template <int BITS, int GROUPS>
__device__ inline void quantized_matmul(const QuantizedMatrix<BITS>& w, const QuantizedMatmulArgs& args) {
    __shared__ float others[K_SPLITS - 1][4 * GROUPS][32];
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, tiles = w.in_features / QUANT_COLUMNS;
    const bool is_split = args.warps_per_tile == K_SPLITS;
    const int tile_row = is_split ? blockIdx.y : blockIdx.y * K_SPLITS + warp;
    if (tile_row * QUANT_ROWS >= w.out_features) return;
    const int first = is_split ? warp : 0, end = is_split ? warp + 1 : K_SPLITS;
    Accumulators<GROUPS> acc;
#pragma unroll 1
    for (int split = first; split < end; split++) {
        const Accumulators<GROUPS> partial =
            matmul_main_loop<BITS, GROUPS>(w, args, tile_row, tiles * split / K_SPLITS, tiles * (split + 1) / K_SPLITS);
#pragma unroll
        for (int i = 0; i < 4 * GROUPS; i++) acc.values[i / 4][i % 4] += partial.values[i / 4][i % 4];
    }
    if (is_split) {
        if (warp > 0)
#pragma unroll
            for (int i = 0; i < 4 * GROUPS; i++) others[warp - 1][i][lane] = acc.values[i / 4][i % 4];
        __syncthreads();
        if (warp > 0) return;
#pragma unroll
        for (int other = 0; other < K_SPLITS - 1; other++)
#pragma unroll
            for (int i = 0; i < 4 * GROUPS; i++) acc.values[i / 4][i % 4] += others[other][i][lane];
    }
    add_lora(acc, args, tile_row, w.out_features, w.in_features);
    store_output(acc, args, tile_row, w.out_features);
}

KERNEL(128, 3)
quantized_matmul_m16_q8(QuantizedMatrix<8> w, QuantizedMatmulArgs args) { quantized_matmul<8, 2>(w, args); }
KERNEL(128, 3)
quantized_matmul_m16_q4(QuantizedMatrix<4> w, QuantizedMatmulArgs args) { quantized_matmul<4, 2>(w, args); }
KERNEL(128, 2)
quantized_matmul_m64_q8(QuantizedMatrix<8> w, QuantizedMatmulArgs args) { quantized_matmul<8, 8>(w, args); }
KERNEL(128, 2)
quantized_matmul_m64_q4(QuantizedMatrix<4> w, QuantizedMatmulArgs args) { quantized_matmul<4, 8>(w, args); }

// Dequantizes W to bf16 for cuBLASLt, from row 16 * first on. `dst` is [rows, stride].
//
// Grid: (in_features / 256, rows / 16), 256 threads.
template <int BITS>
__device__ inline void dequantize_rows(const QuantizedMatrix<BITS>& w, bf16* dst, int stride, int first) {
    const int lane = threadIdx.x % 32, tile_column = blockIdx.x * 8 + threadIdx.x / 32, tile_row = first + blockIdx.y;
    if (tile_column * QUANT_COLUMNS >= w.in_features) return;
    const typename QuantizedMatrix<BITS>::Fragment fragment = w.load(tile_row, tile_column, lane);
#pragma unroll
    for (int lower = 0; lower < 2; lower++) {
        const int row = lane / 4 + 8 * lower, column = tile_column * QUANT_COLUMNS + 8 * (lane % 4);
        if (tile_row * QUANT_ROWS + row < w.out_features)
            *(uint4*)(dst + ((size_t)blockIdx.y * QUANT_ROWS + row) * stride + column) =
                QuantizedMatrix<BITS>::dequantize(fragment, lower);
    }
}

KERNEL(256, 4)
dequantize_q8(QuantizedMatrix<8> w, bf16* dst, int stride, int first) { dequantize_rows(w, dst, stride, first); }
KERNEL(256, 4)
dequantize_q4(QuantizedMatrix<4> w, bf16* dst, int stride, int first) { dequantize_rows(w, dst, stride, first); }
