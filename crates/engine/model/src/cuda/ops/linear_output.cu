// Completes a linear layer after `sliced_matmul`: y = rstd * sum(slices) + (scale * B) t, where t = rstd * x A^T comes
// from the last columns of the slices. Each kernel then does what follows that layer.
//
// An RMSNorm needs a whole row, so it is applied in two halves. `linear_output_residual` writes h * weight as the next
// input, with partial sums of h^2, and the kernel after the next matmul multiplies by rstd.
//
// Grid: (columns / 128, any), 256 threads. The blocks along y take groups of 8 rows in turn.
#include "activation.cuh"
#include "hopper.cuh"

struct Slices {
    const float* y;        // [slices, rows, out_features + lora_cols]
    const bf16* lora_b;    // [out_features, b_stride], multiplied by the LoRA scale
    const float* squares;  // [rows, in_features / 16], or null if x needs no rstd
    int slices, rows, in_features, out_features;
    int lora_cols;  // This is a multiple of 16.
    int b_stride;
    float eps;
};

constexpr int MAX_SLICES = 12;
constexpr int GROUP_ROWS = 8;

// A lane has four consecutive columns of one row.
__device__ inline int warp_column() { return blockIdx.x * 128 + threadIdx.x / 32 * 16; }
__device__ inline int lane_column() { return warp_column() + threadIdx.x % 4 * 4; }
__device__ inline int lane_row() { return threadIdx.x % 32 / 4; }

__device__ inline float4 sum_slices(const Slices& input, int row, int column) {
    const int stride = input.out_features + input.lora_cols;
    const float* const src = input.y + (size_t)row * stride + column;
    float4 sum = __ldcg((const float4*)src);
    if (input.slices == 1) return sum;

    float4 parts[MAX_SLICES] = {};
#pragma unroll
    for (int i = 1; i < MAX_SLICES; i++)
        if (i < input.slices) parts[i] = __ldcg((const float4*)(src + (size_t)i * input.rows * stride));
#pragma unroll
    for (int i = 1; i < MAX_SLICES; i++)
        sum = {sum.x + parts[i].x, sum.y + parts[i].y, sum.z + parts[i].z, sum.w + parts[i].w};
    return sum;
}

// What all columns of a group of rows share. The launcher adds room for t, [8, lora_cols + 16].
struct Group {
    float rstd[GROUP_ROWS];
    bf16 t[8];
};

// Each warp prepares one row.
__device__ inline void prepare_group(Group& group, const Slices& input, int first_row) {
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, row = min(first_row + warp, input.rows - 1);
    float rstd = 1.0f;
    if (input.squares) {
        const int parts = input.in_features / 16;
        float sum = 0.0f;
#pragma unroll 4
        for (int i = lane; i < parts; i += 32) sum += __ldcg(input.squares + (size_t)row * parts + i);
        rstd = rsqrtf(warp_sum(sum) / input.in_features + input.eps);
    }
    if (lane == 0) group.rstd[warp] = rstd;
    for (int column = 4 * lane; column < input.lora_cols; column += 128) {
        const float4 t = sum_slices(input, row, input.out_features + column);
        *(uint2*)(group.t + warp * (input.lora_cols + 16) + column) = {pack_bf16(rstd * t.x, rstd * t.y),
                                                                    pack_bf16(rstd * t.z, rstd * t.w)};
    }
}

// The rows of B for a warp's 16 columns, from `offset` on. B is block-diagonal, so only the LoRA columns from `begin`
// to `end` are read. The first KEPT steps of 16 stay in registers.
template <int KEPT>
struct LoraB {
    const bf16* rows[2];
    int begin, end;
    uint2 kept[KEPT][2] = {};

    __device__ LoraB(const Slices& input, int offset, int begin, int end) : begin(begin), end(end) {
        const int quad = threadIdx.x % 32 / 4;
#pragma unroll
        for (int half = 0; half < 2; half++) {
            // This permutation makes a lane's columns of both MMAs consecutive.
            const int column = offset + warp_column() + 4 * (quad / 2) + 2 * half + quad % 2;
            rows[half] = input.lora_b + (size_t)min(column, input.out_features - 1) * input.b_stride + threadIdx.x % 4 * 4;
#pragma unroll
            for (int i = 0; i < KEPT; i++)
                if (begin + 16 * i < end) kept[i][half] = *(const uint2*)(rows[half] + begin + 16 * i);
        }
    }

    __device__ float4 complete(float4 sum, const Group& group, int lora_cols) const {
        const float rstd = group.rstd[lane_row()];
        float d[2][4] = {{rstd * sum.x, rstd * sum.y}, {rstd * sum.z, rstd * sum.w}};
        const auto add = [&](int k, uint2 first, uint2 second) {
            const uint2 t = *(const uint2*)(group.t + lane_row() * (lora_cols + 16) + k + threadIdx.x % 4 * 4);
            mma(d[0], t.x, 0, t.y, 0, first.x, first.y);
            mma(d[1], t.x, 0, t.y, 0, second.x, second.y);
        };
#pragma unroll
        for (int i = 0; i < KEPT; i++)
            if (begin + 16 * i < end) add(begin + 16 * i, kept[i][0], kept[i][1]);
#pragma unroll 2
        for (int k = begin + 16 * KEPT; k < end; k += 16)
            add(k, *(const uint2*)(rows[0] + k), *(const uint2*)(rows[1] + k));
        return {d[0][0], d[0][1], d[1][0], d[1][1]};
    }
};

// Calls `load(row)` and then `finish(row, loaded, group)` for each of the lane's rows. Rows past the end are clamped
// for `load`, and `finish` must not store them.
template <class Load, class Finish>
__device__ inline void for_each_row(const Slices& input, Load load, Finish finish) {
    extern __shared__ __align__(16) Group shared[];
    let_next_kernel_start();
    wait_for_previous_kernel();
    for (int first_row = blockIdx.y * GROUP_ROWS; first_row < input.rows; first_row += gridDim.y * GROUP_ROWS) {
        const auto loaded = load(min(first_row + lane_row(), input.rows - 1));
        prepare_group(*shared, input, first_row);
        __syncthreads();
        finish(first_row + lane_row(), loaded, *shared);
        __syncthreads();
    }
}

struct TwoVectors {
    float4 first, second;
};

// Writes y [rows, out_features].
KERNEL(256, 2)
linear_output(Slices input, float* y) {
    const LoraB<6> b(input, 0, 0, input.lora_cols);
    const int column = min(lane_column(), input.out_features - 4);
    const auto load = [&](int row) { return sum_slices(input, row, column); };
    for_each_row(input, load, [&](int row, float4 sum, const Group& group) {
        const float4 result = b.complete(sum, group, input.lora_cols);
        if (row < input.rows && column == lane_column()) *(float4*)(y + (size_t)row * input.out_features + column) = result;
    });
}

// Adds y to the residual stream h, and writes x = h * norm and `squares` for the next linear layer.
KERNEL(256, 3)
linear_output_residual(Slices input, float* h, const float* norm, bf16* x, float* squares) {
    const LoraB<2> b(input, 0, 0, input.lora_cols);
    const int column = min(lane_column(), input.out_features - 4);
    const bool has_columns = column == lane_column();
    const float4 weight = *(const float4*)(norm + column);
    const auto load = [&](int row) {
        // Only the lane that writes an element of h may read it.
        float4 old = {};
        if (has_columns) old = __ldcg((const float4*)(h + (size_t)row * input.out_features + column));
        return TwoVectors{sum_slices(input, row, column), old};
    };
    for_each_row(input, load, [&](int row, TwoVectors loaded, const Group& group) {
        const float4 y = b.complete(loaded.first, group, input.lora_cols), old = loaded.second;
        const float4 sum = {old.x + y.x, old.y + y.y, old.z + y.z, old.w + y.w};
        float square = sum.x * sum.x + sum.y * sum.y + sum.z * sum.z + sum.w * sum.w;
        square += __shfl_xor_sync(FULL_MASK, square, 1);
        square += __shfl_xor_sync(FULL_MASK, square, 2);
        if (row >= input.rows || !has_columns) return;

        const size_t index = (size_t)row * input.out_features + column;
        *(float4*)(h + index) = sum;
        *(uint2*)(x + index) = {pack_bf16(sum.x * weight.x, sum.y * weight.y),
                                pack_bf16(sum.z * weight.z, sum.w * weight.w)};
        if (threadIdx.x % 4 == 0) squares[index / 16] = square;
    });
}

// Writes x = act(gate) * up, [rows, out_features / 2]. The gate has the first `gate_cols` LoRA columns.
template <bool GELU>
__device__ inline void linear_output_gated(const Slices& input, int gate_cols, bf16* x) {
    const int width = input.out_features / 2, column = min(lane_column(), width - 4);
    const LoraB<2> gate_b(input, 0, 0, gate_cols), up_b(input, width, gate_cols / 16 * 16, input.lora_cols);
    const auto load = [&](int row) {
        return TwoVectors{sum_slices(input, row, column), sum_slices(input, row, width + column)};
    };
    for_each_row(input, load, [&](int row, TwoVectors sums, const Group& group) {
        const float4 gate = gate_b.complete(sums.first, group, input.lora_cols);
        const float4 up = up_b.complete(sums.second, group, input.lora_cols);
        if (row >= input.rows || column != lane_column()) return;
        *(uint2*)(x + (size_t)row * width + column) = {
            pack_bf16(activation<GELU>(gate.x) * up.x, activation<GELU>(gate.y) * up.y),
            pack_bf16(activation<GELU>(gate.z) * up.z, activation<GELU>(gate.w) * up.w)};
    });
}

KERNEL(256, 3)
linear_output_silu(Slices input, int gate_cols, bf16* x) { linear_output_gated<false>(input, gate_cols, x); }
KERNEL(256, 3)
linear_output_gelu(Slices input, int gate_cols, bf16* x) { linear_output_gated<true>(input, gate_cols, x); }
