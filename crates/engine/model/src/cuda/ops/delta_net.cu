#include "delta_net.cuh"
#include "linear_input.cuh"

// Applies the causal convolution and SiLU, and writes out [rows, channels]. Queries and keys, which come first, are
// also L2-normalized, and queries are divided by sqrt(128).
//
// Grid: (rows * channels / 512), 128 threads, with one warp per head.
KERNEL(128, 8)
delta_net_conv(CausalConv1d conv, int key_heads, float* out, int rows) {
    const int heads = conv.channels / DELTA_HEAD_DIM, index = blockIdx.x * 4 + threadIdx.x / 32;
    const int row = index / heads, head = index % heads, column = head * DELTA_HEAD_DIM + threadIdx.x % 32 * 4;
    if (row >= rows || conv.positions[row].x < 0) return;
    const float4 sum = conv.forward(row, column);
    float4 x = sum * sigmoid(sum);
    if (head < 2 * key_heads)
        x = x * (rsqrtf(warp_sum(horizontal_sum(x * x)) + 1e-6f) * (head < key_heads ? rsqrtf(DELTA_HEAD_DIM) : 1.0f));
    *(float4*)(out + (size_t)row * conv.channels + column) = x;
}

// Runs the recurrence, and writes out [rows, value_heads * 128]. In training, completions start from their prompt's
// final state, so they need a second launch. For the backward pass, `checkpoints` gets the state before every 16th
// token, and `retrieved` gets every token's S^T k.
//
// Grid: (4 * value_heads, sequences), 128 threads.
KERNEL(128, 4)
gated_delta_rule(DeltaNetArgs net, float* out, float* checkpoints, float* retrieved, int completions) {
    __shared__ float parts[2][STATE_TILES][STATE_TILE];
    const StateSlice slice;
    const SequenceRows sequence = net.sequences[blockIdx.y];
    if (sequence.count == 0 || (sequence.prompt_count > 0) != (completions != 0)) return;
    float* const stored = sequence.state + net.state_offset + slice.start();
    StateColumn state;
    load(state, stored);
    const int certain = sequence.count - sequence.speculative;
    for (int i = -sequence.accepted; i < sequence.count; i++) {
        const int row = sequence.first + i;
        if (i == certain) store(state, stored);
        if (checkpoints && i % CHECKPOINT_INTERVAL == 0)
            store(state, checkpoints + checkpoint_offset(net, blockIdx.y, i) + slice.start());
        const DeltaToken token(
            net, slice, i < 0 ? DeltaInputs::saved(net, sequence, sequence.accepted + i) : DeltaInputs::of_row(net, row));
        const float state_k = state_matvec(state, token.key, parts[0]);
        update_state(state, token, token.update(state_k));
        const float state_q = state_matvec(state, token.query, parts[1]);
        if (i < 0) continue;
        const size_t index = ((size_t)row * net.value_heads + slice.head) * DELTA_HEAD_DIM + slice.column;
        if (threadIdx.x < 32) out[index] = state_q;
        if (retrieved && threadIdx.x < 32) retrieved[index] = state_k;
    }
    if (!completions && certain == sequence.count) store(state, stored);
}

// Saves the inputs of each sequence's speculative tokens. `gated_delta_rule` can't, because its other blocks may still
// be reading those of the previous pass.
//
// Grid: (saved floats of a token / 128, sequences), 128 threads.
KERNEL(128, 8)
delta_net_save_inputs(DeltaNetArgs net) {
    const SequenceRows sequence = net.sequences[blockIdx.y];
    const int index = blockIdx.x * 128 + threadIdx.x, gate = index - net.saved_gates();
    if (index >= net.saved_floats()) return;
    for (int i = 0; i < sequence.speculative; i++) {
        const DeltaInputs inputs = DeltaInputs::of_row(net, sequence.first + sequence.count - sequence.speculative + i);
        net.saved_token(sequence, i)[index] = gate < 0 ? inputs.keys[index] : inputs.gates[gate];
    }
}

// Computes rms_norm(x) * silu(gate) for each head, the input of the output projection. `gates` is [rows, stride].
KERNEL(256, 3)
gated_rms_norm(const float* head_outputs, const bf16* norm, float eps, const float* gates, int stride,
               const int2* positions, LinearInput out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        const bool has_token = positions[row].x >= 0;
        const float4* const src = (const float4*)(head_outputs + (size_t)row * out.in_features + column);
        const float4* const gate = (const float4*)(gates + (size_t)row * stride + column);
        const float4 left = has_token ? src[0] : float4{}, right = has_token ? src[1] : float4{};
        // A head spans 16 lanes.
        float sum_squares = horizontal_sum(left * left) + horizontal_sum(right * right);
#pragma unroll
        for (int other = 8; other > 0; other /= 2) sum_squares += __shfl_xor_sync(FULL_MASK, sum_squares, other);
        const float rstd = rsqrtf(sum_squares / DELTA_HEAD_DIM + eps);
        const float4 normed[2] = {left * rstd, right * rstd};
#pragma unroll
        for (int i = 0; i < 2; i++) {
            const float4 z = has_token ? gate[i] : float4{};
            const float4 weight = to_float(*(const uint2*)(norm + column % DELTA_HEAD_DIM + 4 * i));
            const float4 gated = normed[i] * weight * (z * sigmoid(z));
            x[4 * i] = gated.x;
            x[4 * i + 1] = gated.y;
            x[4 * i + 2] = gated.z;
            x[4 * i + 3] = gated.w;
        }
    });
}
