#include "attention.cuh"
#include "hopper.cuh"
#include "linear_input.cuh"

// The sigmoid gate on the attention output (Qwen3.5). In the QKV projection's output, a head's gate follows its query.
struct OutputGate {
    const float* x;  // [rows, stride], or null if the model has no gate
    int stride;
    int head_dim;

    // Returns the offset of the gate for one element of the attention output.
    __device__ size_t offset(int row, int column) const {
        return (size_t)row * stride + column / head_dim * 2 * head_dim + head_dim + column % head_dim;
    }

    // The output is rounded to bf16 first, so that decoding matches `flash_attention`, which stores it in bf16.
    __device__ void apply(int row, int column, float (&values)[8]) const {
        if (!x) return;
        const float* const gates = x + offset(row, column);
#pragma unroll
        for (int i = 0; i < 8; i++) values[i] = to_float(to_bf16(values[i])) * sigmoid(gates[i]);
    }
};

// Merges the splits of `decode_attention` for eight elements with an online softmax, and applies the output gate.
// Padding rows get zeros.
template <int IN_FLIGHT>
__device__ inline void merge_splits(float (&x)[8], const SplitPartials& partials, const OutputGate& gate, int position,
                                    int row, int column, int in_features) {
    const int head_dim = gate.head_dim, splits = (position + SPLIT_KEYS) / SPLIT_KEYS;
    const size_t index = ((size_t)row * (in_features / head_dim) + column / head_dim) * partials.splits;
    const float* outputs = partials.out + index * head_dim + column % head_dim;
    OnlineSoftmax softmax;
#pragma unroll
    for (int i = 0; i < 8; i++) x[i] = 0.0f;
    for (int first = max(0, position + 1 - partials.window) / SPLIT_KEYS; first < splits; first += IN_FLIGHT) {
        float4 left[IN_FLIGHT], right[IN_FLIGHT];
        float2 split_softmax[IN_FLIGHT];
#pragma unroll
        for (int j = 0; j < IN_FLIGHT; j++) {
            const int split = min(first + j, splits - 1);
            left[j] = *(const float4*)(outputs + (size_t)split * head_dim);
            right[j] = *(const float4*)(outputs + (size_t)split * head_dim + 4);
            split_softmax[j] = partials.softmax[index + split];
        }
#pragma unroll
        for (int j = 0; j < IN_FLIGHT; j++) {
            if (first + j >= splits) continue;
            const float4 a = left[j], b = right[j];
            const float values[8] = {a.x, a.y, a.z, a.w, b.x, b.y, b.z, b.w};
            const float2 factors = softmax.add(split_softmax[j]);
#pragma unroll
            for (int i = 0; i < 8; i++) x[i] = rescale_and_add(x[i], factors.x, values[i], factors.y);
        }
    }
    const float inverse_sum = splits > 0 ? 1.0f / softmax.sum : 0.0f;
#pragma unroll
    for (int i = 0; i < 8; i++) x[i] *= inverse_sum;
    if (splits > 0) gate.apply(row, column, x);
}

// Writes the input of o_proj, with its LoRA columns.
KERNEL(256, 2)
merge_attention_splits(SplitPartials partials, const int2* positions, OutputGate gate, LinearInput out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        merge_splits<4>(x, partials, gate, positions[row].x, row, column, out.in_features);
    });
}

// Without LoRA columns the rows are independent, so many more blocks can share the work.
//
// Grid: (in_features / 512, rows), 64 threads.
KERNEL(64, 8)
merge_attention_rows(SplitPartials partials, const int2* positions, OutputGate gate, bf16* x, int in_features) {
    let_next_kernel_start();
    const int row = blockIdx.y, column = 8 * (blockIdx.x * 64 + threadIdx.x), position = positions[row].x;
    wait_for_previous_kernel();
    if (column >= in_features) return;
    float values[8];
    merge_splits<8>(values, partials, gate, position, row, column, in_features);
    *(uint4*)(x + (size_t)row * in_features + column) = pack_bf16(values);
}

// Turns the output of `flash_attention` into the input of o_proj: it applies the output gate, zeroes padding rows, and
// appends x A^T. `src` has the layout of `out`, and may alias it.
KERNEL(256, 3)
attention_epilogue(const int2* positions, const bf16* src, OutputGate gate, LinearInput out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        const bool has_token = positions[row].x >= 0;
        uint4 packed = {0, 0, 0, 0};
        if (has_token) packed = *(const uint4*)(src + (size_t)row * (out.in_features + out.lora_cols) + column);
        unpack_bf16(packed, x);
        if (has_token) gate.apply(row, column, x);
    });
}

// Backpropagates dx in place through the output gate, and writes the gate's gradient into `dst`, which has the layout
// of qkv. x is the ungated output, and both x and dx are [rows, stride].
//
// Grid: (rows, in_features / 1024), 128 threads.
KERNEL(128, 8)
attention_gate_backward(OutputGate gate, const bf16* x, bf16* dx, int stride, bf16* dst, int in_features) {
    const int row = blockIdx.x, column = 8 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= in_features) return;
    const size_t index = (size_t)row * stride + column, gate_index = gate.offset(row, column);
    float result[8], d[8], d_gate[8];
    unpack_bf16(*(const uint4*)(x + index), result);
    unpack_bf16(*(const uint4*)(dx + index), d);
#pragma unroll
    for (int i = 0; i < 8; i++) {
        const float s = sigmoid(gate.x[gate_index + i]);
        d_gate[i] = d[i] * result[i] * s * (1.0f - s);
        d[i] *= s;
    }
    *(uint4*)(dx + index) = pack_bf16(d);
    *(uint4*)(dst + gate_index) = pack_bf16(d_gate);
}
