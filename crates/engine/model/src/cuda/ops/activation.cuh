#pragma once
#include "common.cuh"

// Both activations are x * sigmoid(f(x)). For SiLU f(x) = x, and for the tanh approximation of GELU
// f(x) = 2 sqrt(2 / pi) (x + 0.044715 x^3). These two functions are f and its derivative.
template <bool GELU>
__device__ inline float sigmoid_argument(float x) {
    return GELU ? 1.5957691f * x * (1.0f + 0.044715f * x * x) : x;
}
template <bool GELU>
__device__ inline float sigmoid_argument_derivative(float x) {
    return GELU ? 1.5957691f * (1.0f + 3.0f * 0.044715f * x * x) : 1.0f;
}

template <bool GELU>
__device__ inline float activation(float x) {
    return __fdividef(x, 1.0f + fast_exp2(-LOG2_E * sigmoid_argument<GELU>(x)));
}
