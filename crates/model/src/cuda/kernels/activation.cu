#include "linear_input.cuh"

// Both activations are x * sigmoid(f(x)). For SiLU f(x) = x, and for the tanh approximation of GELU f(x) = 2 sqrt(2 /
// pi) (x + 0.044715 x^3). These two functions are f and its derivative.
template <bool GELU>
__device__ inline float sigmoid_argument(float x) {
    return GELU ? 1.5957691f * x * (1.0f + 0.044715f * x * x) : x;
}
template <bool GELU>
__device__ inline float sigmoid_argument_derivative(float x) {
    return GELU ? 1.5957691f * (1.0f + 3.0f * 0.044715f * x * x) : 1.0f;
}

// SwiGLU or GeGLU: computes act(gate) * up, the input of down_proj. `gate_up` is [rows, 2 * in_features], with the gate
// first. It is bf16, because these are the widest activations and nothing is accumulated into them.
template <bool GELU>
__device__ inline void act_and_mul(const bf16* gate_up, const LinearInput& out) {
    write_linear_input(out, [&](int row, int column, float (&x)[8]) {
        const bf16* gate = gate_up + (size_t)row * 2 * out.in_features + column;
        float up[8];
        unpack_bf16(*(const uint4*)gate, x);
        unpack_bf16(*(const uint4*)(gate + out.in_features), up);
#pragma unroll
        for (int i = 0; i < 8; i++)
            x[i] = __fdividef(x[i], 1.0f + fast_exp2(-LOG2_E * sigmoid_argument<GELU>(x[i]))) * up[i];
    });
}

KERNEL(256, 3) silu_and_mul(const bf16* gate_up, LinearInput out) { act_and_mul<false>(gate_up, out); }
KERNEL(256, 3) gelu_and_mul(const bf16* gate_up, LinearInput out) { act_and_mul<true>(gate_up, out); }

// Overwrites `gate_up` with its gradient. With s = sigmoid(f(gate)) and d [rows, in_features + lora_cols]:
//
//     d_gate = d * up * s * (1 + gate * (1 - s) * f'(gate)),  d_up = d * gate * s
//
// Grid: (rows, in_features / 1024), 128 threads.
template <bool GELU>
__device__ inline void act_and_mul_backward(bf16* gate_up, const bf16* d, int in_features, int lora_cols) {
    const int column = 8 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= in_features) return;
    uint4* gate_vector = (uint4*)(gate_up + (size_t)blockIdx.x * 2 * in_features + column);
    uint4* up_vector = gate_vector + in_features / 8;
    float gate[8], up[8], dx[8];
    unpack_bf16(*gate_vector, gate);
    unpack_bf16(*up_vector, up);
    unpack_bf16(*(const uint4*)(d + (size_t)blockIdx.x * (in_features + lora_cols) + column), dx);
#pragma unroll
    for (int i = 0; i < 8; i++) {
        const float s = sigmoid(sigmoid_argument<GELU>(gate[i]));
        const float d_up = dx[i] * gate[i] * s;
        gate[i] = dx[i] * up[i] * s * (1.0f + gate[i] * (1.0f - s) * sigmoid_argument_derivative<GELU>(gate[i]));
        up[i] = d_up;
    }
    *gate_vector = {pack_bf16(gate[0], gate[1]), pack_bf16(gate[2], gate[3]), pack_bf16(gate[4], gate[5]),
                    pack_bf16(gate[6], gate[7])};
    *up_vector = {pack_bf16(up[0], up[1]), pack_bf16(up[2], up[3]), pack_bf16(up[4], up[5]), pack_bf16(up[6], up[7])};
}

KERNEL(128, 8) silu_and_mul_backward(bf16* gate_up, const bf16* d, int in_features, int lora_cols) {
    act_and_mul_backward<false>(gate_up, d, in_features, lora_cols);
}
KERNEL(128, 8) gelu_and_mul_backward(bf16* gate_up, const bf16* d, int in_features, int lora_cols) {
    act_and_mul_backward<true>(gate_up, d, in_features, lora_cols);
}
