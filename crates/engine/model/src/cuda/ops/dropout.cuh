// LoRA dropout. The mask is a hash, the same as on a CPU (crates/engine/model/src/dropout.rs), so every kernel recomputes it
// in registers and it is never stored.
#pragma once
#include "common.cuh"

constexpr int MAX_FUSED_MODULES = 3;  // q_proj, k_proj and v_proj share their input.

__device__ inline u64 splitmix64(u64 x) {
    x += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

// The LoRA modules of one fused linear layer. Each module has its own mask.
struct LoraDropout {
    const u64* row_keys;           // [rows]: a hash of each row's token prefix, or null without dropout
    u64 seeds[MAX_FUSED_MODULES];  // These depend on the step, the layer and the module.
    int ends[MAX_FUSED_MODULES];   // A module's LoRA columns end here, at a multiple of 8, and the next one's start.
    int modules;
    u32 threshold;  // p * 2^16
    float scale;    // 1 / (1 - p)

    // Returns one bit for each of the eight elements from `column` on, which is set if the element is kept.
    __device__ u32 keep_bits(int module, int row, int column) const {
        if (!row_keys) return 0xff;
        const u64 row_seed = splitmix64(seeds[module] ^ row_keys[row]);
        u32 bits = 0;
#pragma unroll
        for (int i = 0; i < 8; i += 4) {
            const u64 random = splitmix64(row_seed + (column + i) / 4);
#pragma unroll
            for (int j = 0; j < 4; j++)
                if ((u32)(random >> 16 * j & 0xffff) >= threshold) bits |= 1 << (i + j);
        }
        return bits;
    }

    // Padding columns, whose rows of A are zero, count as the last module's.
    __device__ int module_of(int lora_column) const {
        int module = 0;
#pragma unroll
        for (int i = 1; i < MAX_FUSED_MODULES; i++)
            if (i < modules && lora_column >= ends[i - 1]) module = i;
        return module;
    }
};

// Zeroes the dropped elements among eight bf16. Callers apply `scale` after their matmul, which saves a rounding.
__device__ inline uint4 apply_keep_bits(uint4 x, u32 bits) {
    u32 masks[4];
#pragma unroll
    for (int i = 0; i < 4; i++) masks[i] = (bits & 1 << 2 * i ? 0xffff : 0) | (bits & 2 << 2 * i ? 0xffff0000 : 0);
    return {x.x & masks[0], x.y & masks[1], x.z & masks[2], x.w & masks[3]};
}
