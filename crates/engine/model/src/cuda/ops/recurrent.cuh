// What the recurrent layers share. Instead of a KV cache they have a state of fixed size, which holds the last inputs
// of a causal convolution and the matrices of DeltaNet's heads.
#pragma once
#include "common.cuh"

// The rows of one sequence in a pass. In training, an empty entry ends the list.
struct SequenceRows {
    int first, count;
    // In training, a completion continues from the state of the prompt that has these rows.
    int prompt, prompt_count;
    float* state;
    // The state leaves out the last `speculative` rows, whose inputs are saved beside it. The next pass first takes in
    // those that were `accepted`.
    int accepted, speculative;
};

__device__ inline float4 operator*(float4 a, float4 b) { return {a.x * b.x, a.y * b.y, a.z * b.z, a.w * b.w}; }
__device__ inline float4 operator*(float4 a, float b) { return {a.x * b, a.y * b, a.z * b, a.w * b}; }
__device__ inline float4 operator-(float4 a, float4 b) { return {a.x - b.x, a.y - b.y, a.z - b.z, a.w - b.w}; }
__device__ inline float horizontal_sum(float4 x) { return (x.x + x.y) + (x.z + x.w); }
__device__ inline float4 sigmoid(float4 x) { return {sigmoid(x.x), sigmoid(x.y), sigmoid(x.z), sigmoid(x.w)}; }
__device__ inline uint2 to_bf16(float4 x) { return {pack_bf16(x.x, x.y), pack_bf16(x.z, x.w)}; }
__device__ inline float4 to_float(uint2 x) { return {low_bf16(x.x), high_bf16(x.x), low_bf16(x.y), high_bf16(x.y)}; }

__device__ inline void multiply_add(float4& dst, float4 a, float4 b) {
    dst = {__fmaf_rn(a.x, b.x, dst.x), __fmaf_rn(a.y, b.y, dst.y), __fmaf_rn(a.z, b.z, dst.z),
           __fmaf_rn(a.w, b.w, dst.w)};
}

// Backpropagates the gradient d through silu(x).
__device__ inline float4 silu_backward(float4 x, float4 d) {
    const float4 s = sigmoid(x);
    return d * s *
           float4{1.0f + x.x * (1.0f - s.x), 1.0f + x.y * (1.0f - s.y), 1.0f + x.z * (1.0f - s.z),
                  1.0f + x.w * (1.0f - s.w)};
}

// A causal depthwise convolution over the last `kernel_size` tokens.
struct CausalConv1d {
    const float* x;         // [rows, stride]
    const float* weight;    // [kernel_size, channels], with the current token last
    const int2* positions;  // [rows]: x is the position, or -1 for padding, and y is the sequence
    const SequenceRows* sequences;
    int stride, channels, kernel_size;
    // This locates the last inputs [kernel_size - 1, channels] in a sequence's state. The speculative ones follow.
    int state_offset;

    // Returns the input `lag` tokens before `row`, which may be one past the end of the sequence.
    __device__ const float* input(const SequenceRows& sequence, int row, int lag) const {
        const int index = row - lag - sequence.first, in_prompt = index + sequence.prompt_count;
        if (index >= 0) return x + (size_t)(row - lag) * stride;
        if (in_prompt >= 0) return x + (size_t)(sequence.prompt + in_prompt) * stride;
        return sequence.state + state_offset + (kernel_size - 1 + sequence.accepted + in_prompt) * channels;
    }

    __device__ float4 weights(int lag, int column) const {
        return *(const float4*)(weight + (kernel_size - 1 - lag) * channels + column);
    }

    // Returns the output for four channels of a row.
    __device__ float4 forward(int row, int column) const {
        const SequenceRows sequence = sequences[positions[row].y];
        float4 out = {};
        for (int lag = kernel_size - 1; lag >= 0; lag--)
            multiply_add(out, *(const float4*)(input(sequence, row, lag) + column), weights(lag, column));
        return out;
    }

    // Returns the input gradient for four channels of a row, from the output gradient d [rows, channels].
    __device__ float4 backward(const float* d, int row, int column) const {
        const int sequence_id = positions[row].y;
        const SequenceRows sequence = sequences[sequence_id];
        float4 out = {};
        for (int lead = 0; lead < kernel_size; lead++) {
            const int index = row + lead - sequence.first - sequence.count;
            const float4 weight = weights(lead, column);
            if (index < 0) multiply_add(out, *(const float4*)(d + (size_t)(row + lead) * channels + column), weight);
            // The last tokens of a prompt also feed the first tokens of each of its completions.
            for (int i = sequence_id + 1;
                 index >= 0 && sequences[i].prompt_count > 0 && sequences[i].prompt == sequence.first; i++)
                if (index < sequences[i].count)
                    multiply_add(out, *(const float4*)(d + (size_t)(sequences[i].first + index) * channels + column),
                                 weight);
        }
        return out;
    }
};
