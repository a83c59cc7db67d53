#include "blocks.cuh"

// What a product takes beside its weights.
struct Thin {
    const bf16* x;  // [rows, inner + low]
    const bf16* b;  // [outer, low]: the s B of an adapter
    const float* before;  // [rows, outer]: what is added; null: nothing
    void* y;  // [rows, outer]
    int rows;
    int low;  // a multiple of 16
    int is_wide;  // whether y is f32 and not bf16
    int sharing;  // the warps that share 16 rows of W: 1 or SECTIONS
};

// The columns of W are summed in four sections, which are then added in their order. So the bits are the same whether
// one warp computes all sections or four warps compute one each.
constexpr int SECTIONS = 4;

// A warp's sums for 16 rows of W and GROUPS groups of 8 rows of x.
template <int GROUPS>
struct Sums {
    float of[GROUPS][4] = {};
};

// Where this lane's row of a group begins in x. Rows behind the last one repeat it, and their sums aren't stored.
template <int GROUPS>
__device__ inline const bf16* row_of_x(const Thin& product, int inner, int group) {
    const int row = min((int)(8 * (blockIdx.x * GROUPS + group) + threadIdx.x % 32 / 4), product.rows - 1);
    return product.x + (size_t)row * (inner + product.low);
}

// The sums over the tiles from `begin` up to `end`. Each turn of the loop requests the weights of the next turn first, so
// that they arrive while this turn is multiplied. No branch parts the loads, because each would then be waited for.
template <int BITS, int GROUPS>
__device__ inline Sums<GROUPS> multiply_tiles(const Blocks<BITS>& w, const Thin& product, int top, int begin, int end) {
    constexpr int AHEAD = 4;  // tiles of a turn
    const int lane = threadIdx.x % 32, last = max(end - 1, 0);
    typename Blocks<BITS>::Part parts[AHEAD];
#pragma unroll
    for (int i = 0; i < AHEAD; i++) parts[i] = w.load(top, min(begin + i, last), lane);
    Sums<GROUPS> sums;
#pragma unroll 1
    for (int start = begin; start < end; start += AHEAD) {
        uint4 a[AHEAD][2];
#pragma unroll
        for (int i = 0; i < AHEAD; i++) {
            // A tile behind the last one has scales of 0, and adds nothing.
#pragma unroll
            for (u32& scale : parts[i].scales) scale = start + i < end ? scale : 0;
            a[i][0] = Blocks<BITS>::widen(parts[i], 0);
            a[i][1] = Blocks<BITS>::widen(parts[i], 1);
        }
#pragma unroll
        for (int i = 0; i < AHEAD; i++) parts[i] = w.load(top, min(start + AHEAD + i, last), lane);
#pragma unroll
        for (int i = 0; i < AHEAD; i++)
#pragma unroll
            for (int group = 0; group < GROUPS; group++) {
                const int column = min(start + i, last) * TILE_COLUMNS + 8 * (lane % 4);
                mma(sums.of[group], a[i][0], a[i][1], *(const uint4*)(row_of_x<GROUPS>(product, w.inner, group) + column));
            }
    }
    return sums;
}

// Adds the columns of the adapter, which are in bf16.
template <int GROUPS>
__device__ inline void add_adapter(Sums<GROUPS>& sums, const Thin& product, int top, int outer, int inner) {
    const int g = threadIdx.x % 32 / 4, p = threadIdx.x % 4;
    for (int column = 2 * p; column < product.low; column += 16) {
        u32 a[4];
#pragma unroll
        for (int i = 0; i < 4; i++) {
            const int row = min(top * TILE_ROWS + g + i % 2 * 8, outer - 1);
            a[i] = *(const u32*)(product.b + (size_t)row * product.low + column + i / 2 * 8);
        }
#pragma unroll
        for (int group = 0; group < GROUPS; group++) {
            const bf16* const x = row_of_x<GROUPS>(product, inner, group) + inner + column;
            mma(sums.of[group], a[0], a[1], a[2], a[3], *(const u32*)x, *(const u32*)(x + 8));
        }
    }
}

// Writes y. All values that are added are requested before the first result is stored, since y may be in their place.
template <int GROUPS>
__device__ inline void store(Sums<GROUPS>& sums, const Thin& product, int top, int outer) {
    const auto each = [&](auto work) {
#pragma unroll
        for (int i = 0; i < 4 * GROUPS; i++) {
            const int row = (blockIdx.x * GROUPS + i / 4) * 8 + threadIdx.x % 4 * 2 + i % 2;
            const int column = top * TILE_ROWS + threadIdx.x % 32 / 4 + i / 2 % 2 * 8;
            if (row < product.rows && column < outer) work(sums.of[i / 4][i % 4], (size_t)row * outer + column);
        }
    };
    if (product.before) each([&](float& sum, size_t at) { sum += product.before[at]; });
    if (product.is_wide)
        each([&](float sum, size_t at) { ((float*)product.y)[at] = sum; });
    else
        each([&](float sum, size_t at) { ((bf16*)product.y)[at] = narrow(sum); });
}

// y = x [W, s B]^T. Weights are widened in registers, so their bytes are read once for 8 GROUPS rows of x.
//
// Grid: (groups of 8 GROUPS rows, groups of 64 / sharing rows of W), 128 threads. Rows of x come first, so that what they
// share of W is still in the cache.
template <int BITS, int GROUPS>
__device__ inline void multiply_blocks(const Blocks<BITS>& w, const Thin& product) {
    __shared__ float others[SECTIONS - 1][4 * GROUPS][32];
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, tiles = w.inner / TILE_COLUMNS;
    const bool is_shared = product.sharing == SECTIONS;
    const int top = is_shared ? blockIdx.y : blockIdx.y * SECTIONS + warp;
    if (top * TILE_ROWS >= w.outer) return;
    const int first = is_shared ? warp : 0, end = is_shared ? warp + 1 : SECTIONS;
    Sums<GROUPS> sums;
#pragma unroll 1
    for (int section = first; section < end; section++) {
        const Sums<GROUPS> part =
            multiply_tiles<BITS, GROUPS>(w, product, top, tiles * section / SECTIONS, tiles * (section + 1) / SECTIONS);
#pragma unroll
        for (int i = 0; i < 4 * GROUPS; i++) sums.of[i / 4][i % 4] += part.of[i / 4][i % 4];
    }
    if (is_shared) {
        if (warp > 0)
#pragma unroll
            for (int i = 0; i < 4 * GROUPS; i++) others[warp - 1][i][lane] = sums.of[i / 4][i % 4];
        __syncthreads();
        if (warp > 0) return;
#pragma unroll
        for (int other = 0; other < SECTIONS - 1; other++)
#pragma unroll
            for (int i = 0; i < 4 * GROUPS; i++) sums.of[i / 4][i % 4] += others[other][i][lane];
    }
    add_adapter(sums, product, top, w.outer, w.inner);
    store(sums, product, top, w.outer);
}

KERNEL(128, 3) multiply_16_rows_8(Blocks<8> w, Thin product) { multiply_blocks<8, 2>(w, product); }
KERNEL(128, 3) multiply_16_rows_4(Blocks<4> w, Thin product) { multiply_blocks<4, 2>(w, product); }
KERNEL(128, 2) multiply_64_rows_8(Blocks<8> w, Thin product) { multiply_blocks<8, 8>(w, product); }
KERNEL(128, 2) multiply_64_rows_4(Blocks<4> w, Thin product) { multiply_blocks<4, 8>(w, product); }

// Writes rows of W in bf16 to `to` [rows, pitch], from tile `first` of 16 rows on. Products of many rows take them.
//
// Bytes: 2 a weight written. Grid: (groups of 8 tiles along a row, tiles of 16 rows), 256 threads.
template <int BITS>
__device__ inline void widen_blocks(const Blocks<BITS>& w, bf16* to, int pitch, int first) {
    const int lane = threadIdx.x % 32, left = blockIdx.x * 8 + threadIdx.x / 32, top = first + blockIdx.y;
    if (left * TILE_COLUMNS >= w.inner) return;
    const typename Blocks<BITS>::Part part = w.load(top, left, lane);
#pragma unroll
    for (int lower = 0; lower < 2; lower++) {
        const int row = lane / 4 + 8 * lower, column = left * TILE_COLUMNS + 8 * (lane % 4);
        if (top * TILE_ROWS + row < w.outer)
            *(uint4*)(to + ((size_t)blockIdx.y * TILE_ROWS + row) * pitch + column) = Blocks<BITS>::widen(part, lower);
    }
}

KERNEL(256, 4) widen_8(Blocks<8> w, bf16* to, int pitch, int first) { widen_blocks(w, to, pitch, first); }
KERNEL(256, 4) widen_4(Blocks<4> w, bf16* to, int pitch, int first) { widen_blocks(w, to, pitch, first); }

// As `embed`, with an embedding in blocks.
template <int BITS>
__device__ inline void embed_blocks(const int* tokens, const Blocks<BITS>& w, float* h, float scale) {
    const int token = tokens[blockIdx.x];
    float* const to = h + (size_t)blockIdx.x * w.inner;
    // Four lanes have the levels of a row in a tile.
    for (int i = threadIdx.x; i < w.inner / 8; i += 128) {
        const int tile = i / 4, p = i % 4;
        typename Blocks<BITS>::Part part = {};
        if (token >= 0) part = w.load(token / TILE_ROWS, tile, token % 8 * 4 + p);
        float x[8];
        unpack(token / 8 % 2 ? Blocks<BITS>::widen(part, 1) : Blocks<BITS>::widen(part, 0), x);
#pragma unroll
        for (int j = 0; j < 8; j++) to[8 * i + j] = token < 0 ? 0.0f : scale * x[j];
    }
}

KERNEL(128, 8) embed_8(const int* tokens, Blocks<8> w, float* h, float scale) { embed_blocks(tokens, w, h, scale); }
KERNEL(128, 8) embed_4(const int* tokens, Blocks<4> w, float* h, float scale) { embed_blocks(tokens, w, h, scale); }
