#include "common.cuh"

// LoRA dropout, with the same mask as on a CPU (crates/model/src/dropout.rs). If `adds` is set, the result is added to
// `dst`.
//
// Grid: (rows, in_features / 1024), 128 threads.
struct DropoutMask {
    const u64* keys;  // [rows]: a hash of each row's token prefix
    u64 seed;         // This depends on the step, the layer and the module.
    u32 threshold;    // p * 2^16
    float scale;      // 1 / (1 - p)
};

__device__ inline u64 splitmix64(u64 x) {
    x += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

KERNEL(128, 8) dropout(const bf16* src, int src_stride, bf16* dst, int dst_stride, DropoutMask mask, int in_features, int adds) {
    const int column = 8 * (blockIdx.y * 128 + threadIdx.x);
    if (column >= in_features) return;
    const u64 row = splitmix64(mask.seed ^ mask.keys[blockIdx.x]);
    uint4* const out = (uint4*)(dst + (size_t)blockIdx.x * dst_stride + column);
    float x[8], sum[8] = {};
    unpack_bf16(*(const uint4*)(src + (size_t)blockIdx.x * src_stride + column), x);
    if (adds) unpack_bf16(*out, sum);
#pragma unroll
    for (int i = 0; i < 8; i += 4) {
        const u64 random = splitmix64(row + (column + i) / 4);
#pragma unroll
        for (int j = 0; j < 4; j++)
            if ((u32)(random >> 16 * j & 0xffff) >= mask.threshold) sum[i + j] += x[i + j] * mask.scale;
    }
    *out = {pack_bf16(sum[0], sum[1]), pack_bf16(sum[2], sum[3]), pack_bf16(sum[4], sum[5]), pack_bf16(sum[6], sum[7])};
}
