// Types, conversions, warp reductions and the tensor core instruction. docs/kernels.md has a map of all kernels.
//
// A row is the activation vector of one token. Kernels also run on padding rows, because a CUDA graph has a fixed batch
// size. All forward kernels are batch-invariant: the order of a reduction depends only on the model's shape and the
// token's position, and atomics only add integers.
#pragma once

typedef unsigned short bf16;  // NVRTC comes without cuda_bf16.h, so this holds the raw bits.
typedef unsigned int u32;
typedef unsigned long long u64;

// Declares a kernel with its block size, and the number of blocks that must fit on one SM.
#define KERNEL(threads, blocks) extern "C" __global__ void __launch_bounds__(threads, blocks)

constexpr float LOG2_E = 1.44269504f;
constexpr float MIN_SCORE = -1e30f;  // This is finite, so that subtracting it from itself doesn't give NaN.
constexpr u32 FULL_MASK = 0xffffffff;
constexpr int LOADS_IN_FLIGHT = 8;  // A lane issues this many loads before it uses one, to hide their latency.

// Rounds two floats to bf16, and puts the first into the low half of a register.
__device__ inline u32 pack_bf16(float first, float second) {
    u32 both;
    asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(second), "f"(first));
    return both;
}
__device__ inline float low_bf16(u32 pair) { return __uint_as_float(pair << 16); }
__device__ inline float high_bf16(u32 pair) { return __uint_as_float(pair & 0xffff0000); }
__device__ inline float to_float(bf16 x) { return __uint_as_float((u32)x << 16); }
__device__ inline bf16 to_bf16(float x) { return (bf16)pack_bf16(x, 0.0f); }

__device__ inline uint4 pack_bf16(const float (&x)[8]) {
    return {pack_bf16(x[0], x[1]), pack_bf16(x[2], x[3]), pack_bf16(x[4], x[5]), pack_bf16(x[6], x[7])};
}

__device__ inline void unpack_bf16(uint4 src, float (&dst)[8]) {
    const u32 pairs[4] = {src.x, src.y, src.z, src.w};
#pragma unroll
    for (int i = 0; i < 4; i++) {
        dst[2 * i] = low_bf16(pairs[i]);
        dst[2 * i + 1] = high_bf16(pairs[i]);
    }
}

__device__ inline float fast_exp2(float x) {
    float y;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(y) : "f"(x));
    return y;
}

__device__ inline float sigmoid(float x) { return __fdividef(1.0f, 1.0f + fast_exp2(-LOG2_E * x)); }

// This is a butterfly reduction, so every lane gets the result.
template <class T>
__device__ inline T warp_sum(T x) {
#pragma unroll
    for (int other = 16; other > 0; other /= 2) x += __shfl_xor_sync(FULL_MASK, x, other);
    return x;
}

__device__ inline float warp_max(float x) {
#pragma unroll
    for (int other = 16; other > 0; other /= 2) x = fmaxf(x, __shfl_xor_sync(FULL_MASK, x, other));
    return x;
}

// Computes d += a b on the tensor cores, for a [16, 16] and b [16, 8] in bf16, and d [16, 8] in f32. With g = quad =
// lane / 4 and p = quad_lane = lane % 4, a lane holds these fragments (PTX ISA, "Matrix Fragments for mma.m16n8k16"):
//
//     a0 to a3: [g][2p], [g + 8][2p], [g][2p + 8] and [g + 8][2p + 8], each with the next column
//     b0, b1:   [2p][g] and [2p + 8][g], each with the next row
//     d:        [g][2p], [g][2p + 1], [g + 8][2p] and [g + 8][2p + 1]
__device__ inline void mma(float (&d)[4], u32 a0, u32 a1, u32 a2, u32 a3, u32 b0, u32 b1) {
    asm("mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 "
        "{%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"
        : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3])
        : "r"(a0), "r"(a1), "r"(a2), "r"(a3), "r"(b0), "r"(b1));
}

// An MMA with k = 32. The k dimension may be permuted as long as both operands agree, so each lane takes eight
// consecutive elements, which is one 16-byte load per operand row.
__device__ inline void mma(float (&d)[4], uint4 a_top, uint4 a_bottom, uint4 b) {
    mma(d, a_top.x, a_bottom.x, a_top.y, a_bottom.y, b.x, b.y);
    mma(d, a_top.z, a_bottom.z, a_top.w, a_bottom.w, b.z, b.w);
}

// Loads four 8 x 8 matrices from shared memory. Lane 8 * m + r passes the address of row r of matrix m. From each
// matrix, a lane gets [quad][2 * quad_lane] and the next column, after the optional transposition.
template <bool TRANSPOSED>
__device__ inline void ldmatrix_x4(u32 (&dst)[4], const bf16* row) {
    const u32 address = (u32)__cvta_generic_to_shared(row);
    if (TRANSPOSED)
        asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];"
                     : "=r"(dst[0]), "=r"(dst[1]), "=r"(dst[2]), "=r"(dst[3])
                     : "r"(address)
                     : "memory");
    else
        asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
                     : "=r"(dst[0]), "=r"(dst[1]), "=r"(dst[2]), "=r"(dst[3])
                     : "r"(address)
                     : "memory");
}

// Starts a copy from global to shared memory, which `cp.async.wait_all` completes.
template <int BYTES>
__device__ inline void cp_async(void* dst, const void* src) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], %2;" ::"r"((u32)__cvta_generic_to_shared(dst)), "l"(src),
                 "n"(BYTES)
                 : "memory");
}

// Starts a copy of 16 bytes that bypasses the L1 cache. With `bytes` = 0 it reads nothing, and writes zeros.
__device__ inline void cp_async_streaming(void* dst, const void* src, int bytes = 16) {
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" ::"r"((u32)__cvta_generic_to_shared(dst)), "l"(src),
                 "r"(bytes)
                 : "memory");
}
__device__ inline void cp_async_commit() { asm volatile("cp.async.commit_group;" ::: "memory"); }
__device__ inline void cp_async_wait_all() { asm volatile("cp.async.wait_all;" ::: "memory"); }
// Waits until at most PENDING of this thread's committed groups are in flight.
template <int PENDING>
__device__ inline void cp_async_wait() {
    asm volatile("cp.async.wait_group %0;" ::"n"(PENDING) : "memory");
}
