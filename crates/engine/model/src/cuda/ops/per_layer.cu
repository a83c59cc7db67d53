// Per-layer embeddings and layer scalars (Gemma 4). After its MLP, a layer computes
//
//     h = scalar * (h + rms_norm(projection(gelu(gate(h)) * input)))
//
// where `input` is the token's embedding for this layer. These are the kernels between the matmuls.
#include "activation.cuh"
#include "linear_input.cuh"

__device__ inline void load_floats(float (&x)[8], const float* src) {
    const float4 left = *(const float4*)src, right = *(const float4*)(src + 4);
    const float values[8] = {left.x, left.y, left.z, left.w, right.x, right.y, right.z, right.w};
#pragma unroll
    for (int i = 0; i < 8; i++) x[i] = values[i];
}

// Turns the rows of the table in `inputs` into the embeddings, `table_scale` * input + rms_norm(projection) * weight.
// Both are [rows, width], with a row for each token and layer.
//
// Grid: (rows / 4), 128 threads, with one warp per row.
KERNEL(128, 8)
per_layer_inputs(const float* projection, const float* weight, float eps, float table_scale, bf16* inputs, int rows,
                 int width) {
    const int lane = threadIdx.x % 32, row = blockIdx.x * 4 + threadIdx.x / 32;
    if (row >= rows) return;
    const size_t start = (size_t)row * width;
    float sum_squares = 0.0f;
    for (int i = lane; i < width; i += 32) sum_squares += projection[start + i] * projection[start + i];
    const float rstd = rsqrtf(warp_sum(sum_squares) / width + eps);
    for (int i = 2 * lane; i < width; i += 64) {
        const float2 x = *(const float2*)(projection + start + i), w = *(const float2*)(weight + i);
        u32& pair = *(u32*)(inputs + start + i);
        pair = pack_bf16(table_scale * low_bf16(pair) + x.x * rstd * w.x, table_scale * high_bf16(pair) + x.y * rstd * w.y);
    }
}

// Writes the residual stream itself as the input of a linear layer.
KERNEL(256, 3)
round_residual(const float* h, LinearInput out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        load_floats(x, h + (size_t)row * out.in_features + column);
    });
}

// Adds dx [rows, hidden + lora_cols] to dh, the gradient of the residual stream. `dh_bf16` gets a copy.
//
// Grid: (rows, hidden / 256), 128 threads.
KERNEL(128, 8)
round_residual_backward(const bf16* dx, int lora_cols, float* dh, bf16* dh_bf16, int hidden) {
    const int column = 2 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= hidden) return;
    const size_t index = (size_t)blockIdx.x * hidden + column;
    const u32 pair = *(const u32*)(dx + (size_t)blockIdx.x * (hidden + lora_cols) + column);
    const float2 old = *(const float2*)(dh + index), sum = {old.x + low_bf16(pair), old.y + high_bf16(pair)};
    *(float2*)(dh + index) = sum;
    *(u32*)(dh_bf16 + index) = pack_bf16(sum.x, sum.y);
}

// Computes gelu(gate) * input for the projection. `gate` is [rows, in_features], and `inputs` is [rows, stride].
KERNEL(256, 3)
per_layer_gate(const float* gate, const bf16* inputs, int stride, LinearInput out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        float input[8];
        unpack_bf16(*(const uint4*)(inputs + (size_t)row * stride + column), input);
        load_floats(x, gate + (size_t)row * out.in_features + column);
#pragma unroll
        for (int i = 0; i < 8; i++) x[i] = activation<true>(x[i]) * input[i];
    });
}

// Backpropagates dx [rows, width + lora_cols] to the gate. The embedding is frozen.
//
// Grid: (rows, width / 128), 128 threads.
KERNEL(128, 8)
per_layer_gate_backward(const float* gate, const bf16* inputs, int stride, const bf16* dx, int lora_cols, bf16* d_gate,
                        int width) {
    const int column = blockIdx.y * 128 + threadIdx.x;
    if (column >= width) return;
    const size_t row = blockIdx.x;
    const float x = gate[row * width + column], s = sigmoid(sigmoid_argument<true>(x));
    const float d = to_float(dx[row * (width + lora_cols) + column]) * to_float(inputs[row * stride + column]);
    d_gate[row * width + column] = to_bf16(d * s * (1.0f + x * (1.0f - s) * sigmoid_argument_derivative<true>(x)));
}

// Multiplies the residual stream or its gradient by a layer's scalar. `rounded` gets a copy, unless it is null.
//
// Grid: (count / 1024), 256 threads.
KERNEL(256, 6)
scale_residual(float4* h, uint2* rounded, float scalar, int count) {
    const int i = blockIdx.x * 256 + threadIdx.x;
    if (i >= count / 4) return;
    const float4 old = h[i], x = {scalar * old.x, scalar * old.y, scalar * old.z, scalar * old.w};
    h[i] = x;
    if (rounded) rounded[i] = {pack_bf16(x.x, x.y), pack_bf16(x.z, x.w)};
}
