#include "linear_input.cuh"

// A whole warp calls this for the same row.
__device__ inline float row_rstd(const float* row, int hidden, float eps) {
    float sum_squares = 0.0f;
    for (int i = 4 * (threadIdx.x % 32); i < hidden; i += 128 * LOADS_IN_FLIGHT) {
        float4 v[LOADS_IN_FLIGHT];
#pragma unroll
        for (int j = 0; j < LOADS_IN_FLIGHT; j++) v[j] = i + 128 * j < hidden ? *(const float4*)(row + i + 128 * j) : float4{};
#pragma unroll
        for (int j = 0; j < LOADS_IN_FLIGHT; j++)
            sum_squares += v[j].x * v[j].x + v[j].y * v[j].y + v[j].z * v[j].z + v[j].w * v[j].w;
    }
    return rsqrtf(warp_sum(sum_squares) / hidden + eps);
}

// Computes x = h / sqrt(mean(h^2) + eps) * weight, the input of a linear layer. `row_ids` selects rows of h, or is
// null.
//
// The residual stream h stays in f32, because in bf16 each layer's addition would lose everything below 1/256 of the
// sum. The matmuls add to it themselves (beta = 1), so there is no fused residual addition here.
//
// Grid: (up to in_features / 256, rows / 16), 256 threads. The blocks along x take tiles of columns in turn, and each
// reads whole rows for their rstd. The bits don't depend on their number.
KERNEL(256, 3)
rms_norm(const float* h, const int* row_ids, const float* weight, float eps, LinearInput out) {
    __shared__ float rstds[BLOCK_ROWS];
    for (int tile = blockIdx.x; tile < column_tiles(out); tile += gridDim.x) {
        write_column_tile<MAX_FUSED_MODULES>(out, tile, [&](int row, int column, float (&x)[8]) {
            const float* src = h + (size_t)(row_ids ? row_ids[row] : row) * out.in_features;
            if (tile == blockIdx.x) {
                const float own = row_rstd(src, out.in_features, eps);
                if (threadIdx.x % 32 == 0) rstds[row % BLOCK_ROWS] = own;
                __syncwarp();
            }
            const float rstd = rstds[row % BLOCK_ROWS];
            const float4 left = *(const float4*)(src + column), right = *(const float4*)(src + column + 4);
            const float values[8] = {left.x, left.y, left.z, left.w, right.x, right.y, right.z, right.w};
#pragma unroll
            for (int i = 0; i < 8; i++) x[i] = values[i] * rstd * weight[column + i];
        });
        // The next tile overwrites this one in shared memory.
        __syncthreads();
    }
    finish_linear_input(out);
}

// Adds the input gradient of `rms_norm` to dh, the gradient of the residual stream:
//
//     dh += rstd * (g - h * rstd^2 * mean(g * h)),  g = weight * dx
//
// `dh_bf16` gets a copy for the next matmul. dx is [rows, hidden + lora_cols].
//
// Grid: (rows / 4), 128 threads, with one warp per row.
KERNEL(128, 8)
rms_norm_backward(const float* h, const float* weight, float eps, const bf16* dx, int lora_cols, float* dh,
                  bf16* dh_bf16, int rows, int hidden, int overwrites) {
    const int lane = threadIdx.x % 32, row = blockIdx.x * 4 + threadIdx.x / 32;
    if (row >= rows) return;
    const size_t start = (size_t)row * hidden;
    dx += (size_t)row * (hidden + lora_cols);
    float sum_squares = 0.0f, dot = 0.0f;
#pragma unroll 4
    for (int i = 2 * lane; i < hidden; i += 64) {
        const float2 x = *(const float2*)(h + start + i);
        const float2 w = *(const float2*)(weight + i);
        const u32 g = *(const u32*)(dx + i);
        sum_squares += x.x * x.x + x.y * x.y;
        dot += low_bf16(g) * w.x * x.x + high_bf16(g) * w.y * x.y;
    }
    const float rstd = rsqrtf(warp_sum(sum_squares) / hidden + eps);
    const float correction = warp_sum(dot) / hidden * rstd * rstd;
#pragma unroll 4
    for (int i = 2 * lane; i < hidden; i += 64) {
        const float2 x = *(const float2*)(h + start + i);
        const float2 w = *(const float2*)(weight + i);
        const u32 g = *(const u32*)(dx + i);
        float2 sum = overwrites ? float2{0.0f, 0.0f} : *(const float2*)(dh + start + i);
        sum.x += rstd * (low_bf16(g) * w.x - x.x * correction);
        sum.y += rstd * (high_bf16(g) * w.y - x.y * correction);
        *(float2*)(dh + start + i) = sum;
        *(u32*)(dh_bf16 + start + i) = pack_bf16(sum.x, sum.y);
    }
}

// Computes y = residual + rms_norm(x) * weight, which is Gemma's norm after attention and the MLP. All are [rows,
// hidden].
//
// Grid: (rows / 4), 128 threads, with one warp per row.
KERNEL(128, 8)
rms_norm_residual(const float* x, const float* weight, float eps, const float* residual, float* y, int rows,
                  int hidden) {
    const int lane = threadIdx.x % 32, row = blockIdx.x * 4 + threadIdx.x / 32;
    if (row >= rows) return;
    const size_t start = (size_t)row * hidden;
    float sum_squares = 0.0f;
#pragma unroll 4
    for (int i = 2 * lane; i < hidden; i += 64) {
        const float2 value = *(const float2*)(x + start + i);
        sum_squares += value.x * value.x + value.y * value.y;
    }
    const float rstd = rsqrtf(warp_sum(sum_squares) / hidden + eps);
#pragma unroll 4
    for (int i = 2 * lane; i < hidden; i += 64) {
        const float2 value = *(const float2*)(x + start + i), old = *(const float2*)(residual + start + i);
        const float2 w = *(const float2*)(weight + i);
        *(float2*)(y + start + i) = {old.x + value.x * rstd * w.x, old.y + value.y * rstd * w.y};
    }
}

// Backpropagates d to the x of `rms_norm_residual`, with the same grid:
//
//     dx = rstd * (g - x * rstd^2 * mean(g * x)),  g = weight * d
KERNEL(128, 8)
rms_norm_residual_backward(const float* x, const float* weight, float eps, const float* d, bf16* dx, int rows,
                           int hidden) {
    const int lane = threadIdx.x % 32, row = blockIdx.x * 4 + threadIdx.x / 32;
    if (row >= rows) return;
    const size_t start = (size_t)row * hidden;
    float sum_squares = 0.0f, dot = 0.0f;
#pragma unroll 4
    for (int i = 2 * lane; i < hidden; i += 64) {
        const float2 value = *(const float2*)(x + start + i), g = *(const float2*)(d + start + i);
        const float2 w = *(const float2*)(weight + i);
        sum_squares += value.x * value.x + value.y * value.y;
        dot += g.x * w.x * value.x + g.y * w.y * value.y;
    }
    const float rstd = rsqrtf(warp_sum(sum_squares) / hidden + eps);
    const float correction = warp_sum(dot) / hidden * rstd * rstd;
#pragma unroll 4
    for (int i = 2 * lane; i < hidden; i += 64) {
        const float2 value = *(const float2*)(x + start + i), g = *(const float2*)(d + start + i);
        const float2 w = *(const float2*)(weight + i);
        *(u32*)(dx + start + i) =
            pack_bf16(rstd * (g.x * w.x - value.x * correction), rstd * (g.y * w.y - value.y * correction));
    }
}
