#pragma once
#include "common.cuh"

constexpr int PACKED_TILE_ROWS = 128;

// Up to 128 consecutive rows of a sequence, and the two ranges of rows that are streamed past them. For a completion's
// queries, these are its prompt and itself.
struct PackedTile {
    int first, count;
    int start[2], len[2];

    __device__ int row(int i) const { return i < len[0] ? start[0] + i : start[1] + i - len[0]; }

    // Returns the index of one of the tile's own rows among the streamed rows.
    template <bool DKV>
    __device__ int index(int row) const {
        return DKV ? row - start[0] : row - start[1] + len[0];
    }
};
