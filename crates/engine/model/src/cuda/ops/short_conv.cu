#include "linear_input.cuh"
#include "recurrent.cuh"

// Stores each sequence's last inputs for its next pass.
//
// Grid: (channels / 128, sequences), 128 threads.
KERNEL(128, 8)
conv_state_update(CausalConv1d conv) {
    const int channel = blockIdx.x * 128 + threadIdx.x;
    const SequenceRows sequence = conv.sequences[blockIdx.y];
    if (channel >= conv.channels || sequence.count == 0) return;
    float* const dst = sequence.state + conv.state_offset + channel;
    // The state shifts in place, so this order reads each old input before overwriting it.
    const int inputs = conv.kernel_size - 1 + sequence.speculative;
    for (int i = 0; i < inputs; i++)
        dst[i * conv.channels] = conv.input(sequence, sequence.first + sequence.count, inputs - i)[channel];
}

// LFM2's short convolution is c * conv(b * x), where `projected` [rows, 3 * width] holds b, c and x. This kernel writes
// b * x.
//
// Grid: (rows, width / 512), 128 threads.
KERNEL(128, 8)
short_conv_input(const float* projected, const int2* positions, float* out, int width) {
    const int row = blockIdx.x, column = 4 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= width || positions[row].x < 0) return;
    const float* const b = projected + (size_t)row * 3 * width + column;
    *(float4*)(out + (size_t)row * width + column) = *(const float4*)b * *(const float4*)(b + 2 * width);
}

// Computes c * conv(b * x), the input of the output projection.
KERNEL(256, 3)
short_conv_output(CausalConv1d conv, const float* projected, LinearInput out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        const bool has_token = conv.positions[row].x >= 0;
        const float* const c = projected + ((size_t)row * 3 + 1) * out.in_features + column;
#pragma unroll
        for (int i = 0; i < 8; i += 4) {
            float4 value = {};
            if (has_token) value = conv.forward(row, column + i) * *(const float4*)(c + i);
            x[i] = value.x;
            x[i + 1] = value.y;
            x[i + 2] = value.z;
            x[i + 3] = value.w;
        }
    });
}

// From dx [rows, stride], writes the gradient of c into `dst` [rows, 3 * width], and that of the convolution's output
// to d [rows, width].
//
// Grid: (rows, width / 512), 128 threads.
KERNEL(128, 8)
short_conv_output_backward(CausalConv1d conv, const float* projected, const bf16* dx, int stride, bf16* dst, float* d) {
    const int row = blockIdx.x, width = conv.channels, column = 4 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= width) return;
    const size_t c = ((size_t)row * 3 + 1) * width + column;
    const float4 value = to_float(*(const uint2*)(dx + (size_t)row * stride + column));
    *(uint2*)(dst + c) = to_bf16(value * conv.forward(row, column));
    *(float4*)(d + (size_t)row * width + column) = value * *(const float4*)(projected + c);
}

// Backpropagates d through the convolution, and writes the gradients of b and x into `dst`.
//
// Grid: (rows, width / 512), 128 threads.
KERNEL(128, 8)
short_conv_input_backward(CausalConv1d conv, const float* projected, const float* d, bf16* dst) {
    const int row = blockIdx.x, width = conv.channels, column = 4 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= width) return;
    const size_t b = (size_t)row * 3 * width + column, x = b + 2 * width;
    const float4 value = conv.backward(d, row, column);
    *(uint2*)(dst + b) = to_bf16(value * *(const float4*)(projected + x));
    *(uint2*)(dst + x) = to_bf16(value * *(const float4*)(projected + b));
}
