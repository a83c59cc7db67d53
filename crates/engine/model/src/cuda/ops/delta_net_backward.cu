#include "delta_net.cuh"

// The backward pass of `gated_rms_norm`, for a head x with gate z and rstd = 1 / sqrt(mean(x^2) + eps):
//
//     d_gates = dx * weight * rstd * x * silu'(z)
//     d = rstd * (g - x * rstd^2 * mean(g * x)),  g = dx * weight * silu(z)
//
// Grid: (rows * value_heads / 4), 128 threads, with one warp per head.
KERNEL(128, 8)
gated_rms_norm_backward(const float* head_outputs, const bf16* norm, float eps, const float* gates, int stride,
                        const bf16* dx, int dx_stride, float* d, bf16* d_gates, int rows, int value_heads) {
    const int index = blockIdx.x * 4 + threadIdx.x / 32, row = index / value_heads, dim = 4 * (threadIdx.x % 32);
    const int column = index % value_heads * DELTA_HEAD_DIM + dim;
    if (row >= rows) return;
    const float4 x = *(const float4*)(head_outputs + (size_t)index * DELTA_HEAD_DIM + dim),
                 weight = to_float(*(const uint2*)(norm + dim));
    const float4 gate = *(const float4*)(gates + (size_t)row * stride + column);
    const float4 d_out = to_float(*(const uint2*)(dx + (size_t)row * dx_stride + column));
    const float rstd = rsqrtf(warp_sum(horizontal_sum(x * x)) / DELTA_HEAD_DIM + eps);
    *(uint2*)(d_gates + (size_t)row * stride + column) = to_bf16(silu_backward(gate, d_out * x * weight * rstd));
    const float4 g = d_out * weight * (gate * sigmoid(gate));
    const float correction = warp_sum(horizontal_sum(g * x)) / DELTA_HEAD_DIM * rstd * rstd;
    *(float4*)(d + (size_t)index * DELTA_HEAD_DIM + dim) = (g - x * correction) * rstd;
}

struct DeltaBackwardArgs {
    const float* checkpoints;  // `gated_delta_rule` saves these and `retrieved`.
    const float* retrieved;
    const float* d;   // [rows, value_heads * 128]: the output gradient
    float* d_states;  // [sequences, value_heads, 128, 128]: for each completion's initial state
    float* d_qk;      // [rows, value_heads, 4, 2, 128]: partial sums, one for each block
    float* d_v;       // [rows, value_heads * 128]
    float* d_gates;   // [rows, value_heads, 16, 2]: partial sums for decay and beta, one for each warp
};

// A reduce-scatter over the warp: lane i gets the sum of all lanes' x[i].
template <int HALF = STATE_TILE / 2>
__device__ inline float warp_reduce_scatter(StateColumn& x) {
    const bool upper = threadIdx.x & HALF;
#pragma unroll
    for (int i = 0; i < HALF; i++) {
        const float low = x[i], high = x[i + HALF];
        x[i] = (upper ? high : low) + __shfl_xor_sync(FULL_MASK, upper ? low : high, HALF);
    }
    if constexpr (HALF > 1) return warp_reduce_scatter<HALF / 2>(x);
    return x[0];
}

// Backpropagates through one token of the recurrence. `before` is the state before the token. `d_state` enters as the
// gradient of the state after it, and leaves as the gradient of `before`.
__device__ inline void token_backward(const DeltaNetArgs& net, const DeltaBackwardArgs& args, const StateSlice& slice,
                                      int row, const StateColumn& before, StateColumn& d_state,
                                      float (&parts)[STATE_TILES][STATE_TILE]) {
    const DeltaToken token(net, slice, row);
    const size_t head = (size_t)row * net.value_heads + slice.head, column = head * DELTA_HEAD_DIM + slice.column;
    const float retrieved = args.retrieved[column], update = token.update(retrieved), d = args.d[column];
    StateColumn x;
#pragma unroll
    for (int i = 0; i < STATE_TILE; i++) {
        x[i] = (token.key[i] * update + token.decay * before[i]) * d;
        d_state[i] += token.query[i] * d;
    }
    float* const d_qk =
        args.d_qk + (head * STATE_TILES + slice.part) * 2 * DELTA_HEAD_DIM + slice.first_row + threadIdx.x % 32;
    d_qk[0] = warp_reduce_scatter(x);
    const float d_update = state_matvec(d_state, token.key, parts), d_value = token.beta * d_update;
    float d_decay = 0.0f, d_beta = 0.0f;
#pragma unroll
    for (int i = 0; i < STATE_TILE; i++) {
        x[i] = d_state[i] * update - token.decay * before[i] * d_value;
        d_decay += d_state[i] * before[i];
        d_state[i] = token.decay * (d_state[i] - token.key[i] * d_value);
    }
    d_qk[DELTA_HEAD_DIM] = warp_reduce_scatter(x);
    // Only the first warp adds the terms that all rows of the state share.
    if (threadIdx.x < 32) {
        args.d_v[column] = d_value;
        d_decay -= d_value * retrieved;
        d_beta = d_update * (token.value - token.decay * retrieved);
    }
    d_decay = warp_sum(d_decay);
    d_beta = warp_sum(d_beta);
    const int part = slice.part * 4 + threadIdx.x / 32;
    if (threadIdx.x % 32 == 0) *(float2*)(args.d_gates + (head * 4 * STATE_TILES + part) * 2) = {d_decay, d_beta};
}

// Backpropagation through time, which recomputes each state from its checkpoint. Completions are launched first,
// because their prompt needs the gradients of their initial states.
//
// Grid: (4 * value_heads, sequences), 128 threads.
KERNEL(128, 3)
gated_delta_rule_backward(DeltaNetArgs net, DeltaBackwardArgs args, int completions) {
    __shared__ float parts[2][STATE_TILES][STATE_TILE];
    const StateSlice slice;
    const int sequence_id = blockIdx.y;
    const SequenceRows sequence = net.sequences[sequence_id];
    if (sequence.count == 0 || (sequence.prompt_count > 0) != (completions != 0)) return;
    const size_t size = (size_t)net.value_heads * DELTA_HEAD_DIM * DELTA_HEAD_DIM;
    StateColumn d_state = {};
    for (int i = sequence_id + 1;
         !completions && net.sequences[i].prompt_count > 0 && net.sequences[i].prompt == sequence.first; i++) {
        StateColumn other;
        load(other, args.d_states + i * size + slice.start());
#pragma unroll
        for (int j = 0; j < STATE_TILE; j++) d_state[j] += other[j];
    }
    for (int i = sequence.count - 1; i >= 0; i--) {
        StateColumn state;
        load(state, args.checkpoints + checkpoint_offset(net, sequence_id, i) + slice.start());
        for (int row = sequence.first + i / CHECKPOINT_INTERVAL * CHECKPOINT_INTERVAL; row < sequence.first + i;
             row++) {
            const DeltaToken token(net, slice, row);
            const float retrieved =
                args.retrieved[((size_t)row * net.value_heads + slice.head) * DELTA_HEAD_DIM + slice.column];
            update_state(state, token, token.update(retrieved));
        }
        token_backward(net, args, slice, sequence.first + i, state, d_state, parts[i % 2]);
    }
    if (completions) store(d_state, args.d_states + sequence_id * size + slice.start());
}

// Backpropagates through the L2 norm and SiLU of `delta_net_conv`, with the same grid, into out [rows, channels].
KERNEL(128, 8)
delta_net_conv_backward(CausalConv1d conv, int key_heads, DeltaBackwardArgs args, float* out, int rows) {
    const int heads = conv.channels / DELTA_HEAD_DIM, value_heads = heads - 2 * key_heads,
              index = blockIdx.x * 4 + threadIdx.x / 32;
    const int row = index / heads, head = index % heads, dim = threadIdx.x % 32 * 4,
              column = head * DELTA_HEAD_DIM + dim;
    if (row >= rows) return;
    const float4 sum = conv.forward(row, column);
    float4 d = {};
    if (head >= 2 * key_heads) {
        d = *(const float4*)(args.d_v + ((size_t)row * value_heads + head - 2 * key_heads) * DELTA_HEAD_DIM + dim);
    } else {
        // Several value heads may share one query and key.
        const int group = value_heads / key_heads, first = head % key_heads * group;
        const float* src = args.d_qk + ((size_t)row * value_heads + first) * STATE_TILES * 2 * DELTA_HEAD_DIM +
                           head / key_heads * DELTA_HEAD_DIM + dim;
        for (int i = 0; i < group * STATE_TILES; i++)
            multiply_add(d, *(const float4*)(src + i * 2 * DELTA_HEAD_DIM), {1.0f, 1.0f, 1.0f, 1.0f});
        const float4 x = sum * sigmoid(sum);
        const float scale = rsqrtf(warp_sum(horizontal_sum(x * x)) + 1e-6f);
        const float dot = warp_sum(horizontal_sum(d * x)) * scale * scale;
        d = (d - x * dot) * (scale * (head < key_heads ? rsqrtf(DELTA_HEAD_DIM) : 1.0f));
    }
    *(float4*)(out + (size_t)row * conv.channels + column) = silu_backward(sum, d);
}

// Backpropagates d through the convolution, into the q, k and v columns of `dst` [rows, stride].
//
// Grid: (rows, channels / 512), 128 threads.
KERNEL(128, 8)
causal_conv1d_backward(CausalConv1d conv, const float* d, bf16* dst) {
    const int row = blockIdx.x, column = 4 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= conv.channels) return;
    *(uint2*)(dst + (size_t)row * conv.stride + column) = to_bf16(conv.backward(d, row, column));
}

// Writes the gradients of the projections for decay and beta into `dst` [rows, stride].
//
// Grid: (rows * value_heads / 128), 128 threads.
KERNEL(128, 8)
delta_net_gates_backward(DeltaNetArgs net, const float* parts, bf16* dst, int rows) {
    const int index = blockIdx.x * 128 + threadIdx.x, row = index / net.value_heads, head = index % net.value_heads;
    if (row >= rows) return;
    float2 d = {};
    for (int i = 0; i < 4 * STATE_TILES; i++) {
        const float2 part = *(const float2*)(parts + ((size_t)index * 4 * STATE_TILES + i) * 2);
        d = {d.x + part.x, d.y + part.y};
    }
    const float* const gates = net.gates + (size_t)row * net.stride + head;
    const float factor = net.decay[head], x = gates[0] + net.decay[net.value_heads + head],
                beta = sigmoid(gates[net.value_heads]);
    const float decay = fast_exp2(-factor * DeltaToken::softplus(x));
    bf16* const d_gates = dst + (size_t)row * net.stride + head;
    d_gates[0] = to_bf16(-d.x * decay * factor * sigmoid(x));
    d_gates[net.value_heads] = to_bf16(d.y * beta * (1.0f - beta));
}
