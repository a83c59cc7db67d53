#include "activation.cuh"
#include "linear_input.cuh"
#include "lora_backward.cuh"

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
        for (int i = 0; i < 8; i++) x[i] = activation<GELU>(x[i]) * up[i];
    });
}

KERNEL(256, 3)
silu_and_mul(const bf16* gate_up, LinearInput out) { act_and_mul<false>(gate_up, out); }
KERNEL(256, 3)
gelu_and_mul(const bf16* gate_up, LinearInput out) { act_and_mul<true>(gate_up, out); }

// Overwrites `gate_up` with its gradient. With s = sigmoid(f(gate)):
//
//     d_gate = dx * up * s * (1 + gate * (1 - s) * f'(gate)),  d_up = dx * gate * s
//
// This is fused with `lora_backward` of down_proj, and recomputes that layer's input, so that the widest activations
// are read only once.
template <bool GELU>
__device__ inline void act_and_mul_backward(bf16* gate_up, const LoraBackwardArgs& args) {
    lora_backward<1>(args, [&](int row, int column, const float (&dx)[8]) {
        uint4* const gate_vector = (uint4*)(gate_up + (size_t)row * 2 * args.in_features + column);
        uint4* const up_vector = gate_vector + args.in_features / 8;
        float gate[8], up[8];
        unpack_bf16(*gate_vector, gate);
        unpack_bf16(*up_vector, up);

        float x[8], d_gate[8], d_up[8];
#pragma unroll
        for (int i = 0; i < 8; i++) {
            const float s = sigmoid(sigmoid_argument<GELU>(gate[i]));
            x[i] = activation<GELU>(gate[i]) * up[i];
            d_gate[i] = dx[i] * up[i] * s * (1.0f + gate[i] * (1.0f - s) * sigmoid_argument_derivative<GELU>(gate[i]));
            d_up[i] = dx[i] * gate[i] * s;
        }
        *gate_vector = pack_bf16(d_gate);
        *up_vector = pack_bf16(d_up);
        return pack_bf16(x);
    });
}

KERNEL(128, 4)
silu_and_mul_backward(bf16* gate_up, LoraBackwardArgs args) { act_and_mul_backward<false>(gate_up, args); }
KERNEL(128, 4)
gelu_and_mul_backward(bf16* gate_up, LoraBackwardArgs args) { act_and_mul_backward<true>(gate_up, args); }
