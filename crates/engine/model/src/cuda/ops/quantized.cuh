// The layout of block-quantized weights, which `quantized.rs` packs. A block is 32 consecutive weights of a row.
//
// A tile has 16 rows and 32 columns, and is stored in the order of MMA fragments. Each lane finds eight consecutive
// columns of row `quad` and then of row `quad + 8` in one place, so it needs one vector load for each operand.
#pragma once
#include "common.cuh"

constexpr int QUANT_ROWS = 16;
constexpr int QUANT_COLUMNS = 32;

// A matrix W [out_features, in_features]. A weight is scale * quant + offset, rounded to bf16.
template <int BITS>
struct QuantizedMatrix {
    static constexpr int WORDS = BITS / 2;            // These hold the 16 quants of a lane.
    static constexpr int SCALES = BITS == 4 ? 2 : 1;  // Only 4-bit blocks have an offset after their scale.
    const u32* quants;                                // [tiles, 32, WORDS]
    const u32* scales;  // [tiles, 8, SCALES]. A word has two f16, for rows `quad` and `quad + 8`.
    int out_features, in_features;

    struct Fragment {
        u32 quants[WORDS];
        u32 scales[SCALES];
    };

    // Tiles are stored in row-major order.
    __device__ Fragment load(int tile_row, int tile_column, int lane) const {
        const size_t tile = (size_t)tile_row * (in_features / QUANT_COLUMNS) + tile_column;
        Fragment fragment;
        const u32* const src = quants + (tile * 32 + lane) * WORDS;
        if constexpr (BITS == 8)
            *(uint4*)fragment.quants = *(const uint4*)src;
        else
            *(uint2*)fragment.quants = *(const uint2*)src;
#pragma unroll
        for (int i = 0; i < SCALES; i++) fragment.scales[i] = scales[(tile * 8 + lane / 4) * SCALES + i];
        return fragment;
    }

    // Returns the lane's eight weights of row `quad + 8 * lower` in bf16.
    __device__ static uint4 dequantize(const Fragment& fragment, int lower) {
        // Putting an integer into the mantissa of 2^23 avoids a slow conversion instruction. 8-bit quants have a zero
        // point of 128.
        constexpr float ZERO = 8388608.0f + (BITS == 8 ? 128.0f : 0.0f);
        const float scale = unpack_f16(fragment.scales[0], lower);
        const float offset = SCALES == 2 ? unpack_f16(fragment.scales[SCALES - 1], lower) : 0.0f;
        float w[8];
#pragma unroll
        for (int i = 0; i < 8; i++) {
            const int index = (8 * lower + i) * BITS;
            const u32 quant = fragment.quants[index / 32] >> index % 32 & ((1 << BITS) - 1);
            w[i] = __fmaf_rn(scale, __uint_as_float(0x4b000000 | quant) - ZERO, offset);
        }
        return pack_bf16(w);
    }

    __device__ static float unpack_f16(u32 scales, int second) {
        float value;
        asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"((unsigned short)(scales >> 16 * second)));
        return value;
    }
};
