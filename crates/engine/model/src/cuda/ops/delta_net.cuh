// Gated DeltaNet (arXiv 2412.06464). Each value head has a state S [key, value], which every token updates and reads:
//
//     u = beta (v - decay S^T k),  S = decay S + k u^T,  out = S^T q
//
// This is the recurrent form and not the chunked one, so results don't depend on how a sequence is divided into passes.
// A thread block holds 32 columns of a state in registers, and each of its four warps holds 32 rows of them.
#pragma once
#include "recurrent.cuh"

constexpr int DELTA_HEAD_DIM = 128;
constexpr int STATE_TILE = 32;
constexpr int STATE_TILES = DELTA_HEAD_DIM / STATE_TILE;
constexpr int CHECKPOINT_INTERVAL = 16;  // The backward pass saves the state once in this many tokens.

struct DeltaNetArgs {
    const float* x;      // [rows, (2 * key_heads + value_heads) * 128]: q, k and v from `delta_net_conv`
    const float* gates;  // [rows, stride]: the projections for all decays, and then for all betas
    const float* decay;  // [2, value_heads]: exp(A_log) and dt_bias
    const SequenceRows* sequences;
    int stride, key_heads, value_heads;
    int state_offset;  // This is the layer's offset in a sequence's recurrent state.

    __device__ int channels() const { return (2 * key_heads + value_heads) * DELTA_HEAD_DIM; }
    __device__ int key_row() const { return key_heads * DELTA_HEAD_DIM; }

    // A speculative token's keys, values and gates are saved after the states of all heads.
    __device__ int saved_gates() const { return channels() - key_row(); }
    __device__ int saved_floats() const { return saved_gates() + 2 * value_heads; }
    __device__ float* saved_token(const SequenceRows& sequence, int index) const {
        return sequence.state + state_offset + value_heads * DELTA_HEAD_DIM * DELTA_HEAD_DIM + index * saved_floats();
    }
};

// Where the inputs of one token are, for all heads. The values follow the keys.
struct DeltaInputs {
    const float *queries, *keys, *gates;

    __device__ static DeltaInputs of_row(const DeltaNetArgs& net, int row) {
        const float* const x = net.x + (size_t)row * net.channels();
        return {x, x + net.key_row(), net.gates + (size_t)row * net.stride};
    }

    // A saved token has had its output, so any query will do.
    __device__ static DeltaInputs saved(const DeltaNetArgs& net, const SequenceRows& sequence, int index) {
        const float* const keys = net.saved_token(sequence, index);
        return {keys, keys, keys + net.saved_gates()};
    }
};

// The part of a head's state that this thread holds: 32 rows of one column.
struct StateSlice {
    int head, part, column, first_row;

    __device__ StateSlice()
        : head(blockIdx.x / STATE_TILES),
          part(blockIdx.x % STATE_TILES),
          column(part * STATE_TILE + threadIdx.x % 32),
          first_row(threadIdx.x / 32 * STATE_TILE) {}

    // Returns the offset in states of shape [value_heads, 128, 128].
    __device__ size_t start() const { return ((size_t)head * DELTA_HEAD_DIM + first_row) * DELTA_HEAD_DIM + column; }
};

using StateColumn = float[STATE_TILE];

__device__ inline void load(StateColumn& dst, const float* src) {
#pragma unroll
    for (int i = 0; i < STATE_TILE; i++) dst[i] = src[i * DELTA_HEAD_DIM];
}

__device__ inline void store(const StateColumn& src, float* dst) {
#pragma unroll
    for (int i = 0; i < STATE_TILE; i++) dst[i * DELTA_HEAD_DIM] = src[i];
}

// The inputs of one token for one value head.
struct DeltaToken {
    float query[STATE_TILE], key[STATE_TILE];  // These are the dimensions of this thread's rows.
    float value, decay, beta;

    __device__ DeltaToken(const DeltaNetArgs& net, const StateSlice& slice, int row)
        : DeltaToken(net, slice, DeltaInputs::of_row(net, row)) {}

    __device__ DeltaToken(const DeltaNetArgs& net, const StateSlice& slice, DeltaInputs inputs) {
        const int first = slice.head * net.key_heads / net.value_heads * DELTA_HEAD_DIM + slice.first_row;
        const float4* const q = (const float4*)(inputs.queries + first);
        const float4* const k = (const float4*)(inputs.keys + first);
#pragma unroll
        for (int i = 0; i < STATE_TILE / 4; i++) {
            const float4 a = k[i], b = q[i];
            key[4 * i] = a.x;
            key[4 * i + 1] = a.y;
            key[4 * i + 2] = a.z;
            key[4 * i + 3] = a.w;
            query[4 * i] = b.x;
            query[4 * i + 1] = b.y;
            query[4 * i + 2] = b.z;
            query[4 * i + 3] = b.w;
        }
        value = inputs.keys[net.key_row() + slice.head * DELTA_HEAD_DIM + slice.column];
        const float* const gates = inputs.gates + slice.head;
        decay = fast_exp2(-net.decay[slice.head] * softplus(gates[0] + net.decay[net.value_heads + slice.head]));
        beta = sigmoid(gates[net.value_heads]);
    }

    // Returns log2(1 + e^x), which is softplus in base 2.
    __device__ static float softplus(float x) {
        return LOG2_E * fmaxf(x, 0.0f) + __log2f(1.0f + fast_exp2(-LOG2_E * fabsf(x)));
    }

    // `retrieved` is S^T k.
    __device__ float update(float retrieved) const { return beta * (value - decay * retrieved); }
};

__device__ inline void update_state(StateColumn& state, const DeltaToken& token, float update) {
#pragma unroll
    for (int i = 0; i < STATE_TILE; i++) state[i] = __fmaf_rn(token.key[i], update, __fmul_rn(token.decay, state[i]));
}

// Returns this thread's element of S^T x. Consecutive calls need different `parts`, because slower warps may still be
// reading those of the first call.
__device__ inline float state_matvec(const StateColumn& state, const float (&x)[STATE_TILE],
                                     float (&parts)[STATE_TILES][STATE_TILE]) {
    float sums[4] = {};
#pragma unroll
    for (int i = 0; i < STATE_TILE; i++) sums[i % 4] = __fmaf_rn(x[i], state[i], sums[i % 4]);
    const int lane = threadIdx.x % 32;
    parts[threadIdx.x / 32][lane] = (sums[0] + sums[1]) + (sums[2] + sums[3]);
    __syncthreads();
    return (parts[0][lane] + parts[1][lane]) + (parts[2][lane] + parts[3][lane]);
}

// Returns the offset of the last checkpoint of the state before token `index` of a sequence.
__device__ inline size_t checkpoint_offset(const DeltaNetArgs& net, int sequence_id, int index) {
    return (size_t)(net.sequences[sequence_id].first / CHECKPOINT_INTERVAL + sequence_id +
                    index / CHECKPOINT_INTERVAL) *
           net.value_heads * DELTA_HEAD_DIM * DELTA_HEAD_DIM;
}
