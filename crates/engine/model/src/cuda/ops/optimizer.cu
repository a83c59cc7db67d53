#include "common.cuh"

constexpr int SQUARES_PER_THREAD = 256;

// Adds `high + low` to a sum that is also kept as two floats. That is nearly as exact as the CPU's f64, which most GPUs
// compute slowly.
__device__ inline void add_compensated(float2& sum, float high, float low) {
    const float rounded = sum.x + high, added = rounded - sum.x;
    sum.y += (sum.x - (rounded - added)) + (high - added) + low;
    sum.x = rounded;
}

// Each warp writes its part of the sum of squares as two floats, which the host adds in order.
//
// Grid: (count / 65536), 256 threads.
KERNEL(256, 4)
sum_squares(const float* values, float2* sums, int count) {
    const u32 start = blockIdx.x * 256 * SQUARES_PER_THREAD;
    const u32 end = min(start + 256 * SQUARES_PER_THREAD, (u32)count);
    float2 sum = {0.0f, 0.0f};
#pragma unroll LOADS_IN_FLIGHT
    for (u32 i = start + threadIdx.x; i < end; i += 256) {
        const float x = values[i], square = __fmul_rn(x, x);
        add_compensated(sum, square, fmaf(x, x, -square));
    }
#pragma unroll
    for (int other = 16; other > 0; other /= 2)
        add_compensated(sum, __shfl_xor_sync(FULL_MASK, sum.x, other), __shfl_xor_sync(FULL_MASK, sum.y, other));
    if (threadIdx.x % 32 == 0) sums[blockIdx.x * 8 + threadIdx.x / 32] = sum;
}

// `AdamWUpdate` in `tina-kernels` describes these.
struct AdamWCoefficients {
    float gradient_scale;
    float beta1;
    float one_minus_beta1;
    float beta2;
    float one_minus_beta2;
    float root_scale;
    float eps;
    float step_size;
    float weight_decay_factor;
};

struct AdamWState {
    float* parameters;
    float* first;
    float* second;
};

// As on a CPU, the product is rounded before anything is added, and -0 becomes 0.
__device__ inline float times(float a, float b) { return __fadd_rn(__fmul_rn(a, b), 0.0f); }

// Applies AdamW to one LoRA matrix, with the same bits as on a CPU. The old state survives, because a failed step returns
// to it. `packed` gets the new matrix in bf16, as the matmuls read it.
//
// Grid: (rows * columns / 256), 256 threads.
KERNEL(256, 6)
adamw(const float* gradient, AdamWState before, AdamWState after, bf16* packed, AdamWCoefficients c, int rows,
      int columns, int gradient_is_transposed, int packed_stride, float packed_scale) {
    const u32 i = blockIdx.x * 256 + threadIdx.x, row = i / columns, column = i % columns;
    if (row >= rows) return;

    const float g = times(gradient[gradient_is_transposed ? column * rows + row : i], c.gradient_scale);
    const float first = __fadd_rn(times(before.first[i], c.beta1), times(g, c.one_minus_beta1));
    const float second = __fadd_rn(times(before.second[i], c.beta2), times(__fmul_rn(g, g), c.one_minus_beta2));
    const float root = __fadd_rn(__fmul_rn(__fsqrt_rn(second), c.root_scale), c.eps);
    const float parameter =
        __fsub_rn(times(before.parameters[i], c.weight_decay_factor), times(__fdiv_rn(first, root), c.step_size));

    after.parameters[i] = parameter;
    after.first[i] = first;
    after.second[i] = second;
    packed[row * packed_stride + column] = to_bf16(packed_scale * parameter);
}
