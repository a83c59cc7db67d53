// Frozen weights in blocks of 32 weights of a row, as `blocks.rs` packs them.
//
// A tile has 16 rows and 32 columns, which a warp multiplies at once. Lane 4 g + p finds its levels in one place: columns
// 8p to 8p + 7 of row g, then those of row g + 8. So it loads its part of the other factor as 16 neighbouring bytes.
#pragma once

#include "kernels.cuh"

constexpr int TILE_ROWS = 16;
constexpr int TILE_COLUMNS = 32;

// W [outer, inner]. A weight is d * level + m, rounded to bf16.
template <int BITS>
struct Blocks {
    static constexpr int WORDS = BITS / 2;  // of a lane's 16 levels
    static constexpr int SCALES = BITS == 4 ? 2 : 1;  // of a lane's two rows: d, then m. Levels of eight bits have no m
    const u32* levels;  // [tiles, 32, WORDS]
    const u32* scales;  // [tiles, 8, SCALES], each two f16: for row g and for row g + 8
    int outer, inner;

    // A lane's part of a tile.
    struct Part {
        u32 levels[WORDS];
        u32 scales[SCALES];
    };

    // Tiles follow each other along a row.
    __device__ Part load(int top, int left, int lane) const {
        const size_t tile = (size_t)top * (inner / TILE_COLUMNS) + left;
        Part part;
        const u32* const from = levels + (tile * 32 + lane) * WORDS;
        if constexpr (BITS == 8)
            *(uint4*)part.levels = *(const uint4*)from;
        else
            *(uint2*)part.levels = *(const uint2*)from;
#pragma unroll
        for (int i = 0; i < SCALES; i++) part.scales[i] = scales[(tile * 8 + lane / 4) * SCALES + i];
        return part;
    }

    // The lane's eight weights of row g (`lower` is 0) or of row g + 8, in bf16.
    __device__ static uint4 widen(const Part& part, int lower) {
        // A whole number below 2^23 becomes a float in the lowest bits of 2^23. Levels of eight bits are stored plus 128.
        constexpr float ZERO = 8388608.0f + (BITS == 8 ? 128.0f : 0.0f);
        const float d = of_row(part.scales[0], lower);
        const float m = SCALES == 2 ? of_row(part.scales[SCALES - 1], lower) : 0.0f;
        float w[8];
#pragma unroll
        for (int i = 0; i < 8; i++) {
            const int at = (8 * lower + i) * BITS;
            const u32 level = part.levels[at / 32] >> at % 32 & ((1 << BITS) - 1);
            w[i] = __fmaf_rn(d, __uint_as_float(0x4b000000 | level) - ZERO, m);
        }
        return {pair(w[0], w[1]), pair(w[2], w[3]), pair(w[4], w[5]), pair(w[6], w[7])};
    }

    // The first of two f16, or the second one.
    __device__ static float of_row(u32 scales, int second) {
        float wide;
        asm("cvt.f32.f16 %0, %1;" : "=f"(wide) : "h"((unsigned short)(scales >> 16 * second)));
        return wide;
    }
};
