// What the kernels share: numbers, sums over a warp, the matrix instruction, where keys and values stand, and the rows
// that a product takes. `.ci/kernels` compiles all of them as one program, and tests/gpu-emulator runs them.
//
// A step: embed; for each layer rms_norm, [q k v], attend, join, [o], rms_norm, [gate up], silu, [down]; then
// rms_norm, [head], draw. In brackets are products, by cuBLASLt: q k v and the logits come out in f32, gate and up in
// bf16, and o and down are added to the residual stream in f32 (beta = 1). Layers without attention have the kernels of
// `convolution.cu` and `delta_net.cu` in place of attend and join. Prompts have rotate, prefill and low_rank there.
//
// Everywhere `row` is a token's row of activations. All rows of a launch are worked on, also those that hold no
// token: a captured graph has a fixed number of them. A row's bits don't depend on the other rows: each sum has an
// order that widths and positions fix, and only integers are added by atomics.
#pragma once

typedef unsigned short bf16;  // its bits
typedef unsigned int u32;
typedef unsigned long long u64;

// A kernel for blocks of so many threads, and registers for so many blocks at a time.
#define KERNEL(threads, blocks) extern "C" __global__ void __launch_bounds__(threads, blocks)

constexpr float LOG2_E = 1.44269504f;
constexpr float LOWEST = -1e30f;  // below all scores and logits, and a number: differences of two are 0
constexpr u32 WARP = 0xffffffff;
constexpr int AT_ONCE = 8;  // loads that a lane has on their way

// Two bf16 in a register, the first in the lower half.
__device__ inline u32 pair(float first, float second) {
    u32 both;
    asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(second), "f"(first));
    return both;
}
__device__ inline float first(u32 pair) { return __uint_as_float(pair << 16); }
__device__ inline float second(u32 pair) { return __uint_as_float(pair & 0xffff0000); }
__device__ inline float wide(bf16 x) { return __uint_as_float((u32)x << 16); }
__device__ inline bf16 narrow(float x) { return (bf16)pair(x, 0.0f); }

__device__ inline void unpack(uint4 from, float (&to)[8]) {
    const u32 pairs[4] = {from.x, from.y, from.z, from.w};
#pragma unroll
    for (int i = 0; i < 4; i++) {
        to[2 * i] = first(pairs[i]);
        to[2 * i + 1] = second(pairs[i]);
    }
}

__device__ inline float power_of_two(float x) {
    float y;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(y) : "f"(x));
    return y;
}

__device__ inline float sigmoid(float x) { return __fdividef(1.0f, 1.0f + power_of_two(-LOG2_E * x)); }

// What the sigmoid of a gate is taken of, and its slope: see `silu.cu`.
template <bool GELU>
__device__ inline float inner(float x) {
    return GELU ? 1.5957691f * x * (1.0f + 0.044715f * x * x) : x;
}
template <bool GELU>
__device__ inline float slope(float x) {
    return GELU ? 1.5957691f * (1.0f + 3.0f * 0.044715f * x * x) : 1.0f;
}

// The same sum in every lane.
template <class T>
__device__ inline T warp_sum(T x) {
#pragma unroll
    for (int other = 16; other > 0; other /= 2) x += __shfl_xor_sync(WARP, x, other);
    return x;
}

__device__ inline float warp_max(float x) {
#pragma unroll
    for (int other = 16; other > 0; other /= 2) x = fmaxf(x, __shfl_xor_sync(WARP, x, other));
    return x;
}

// d += a b on the tensor cores, a [16, 16] and b [16, 8] in bf16, d [16, 8] in f32 (PTX manual,
// "Matrix Fragments for mma.m16n8k16"). Lane 4 g + p has of a [g][2p], [g + 8][2p], [g][2p + 8],
// [g + 8][2p + 8], each with its right neighbour; of b [2p][g], [2p + 8][g], each with the one below;
// of d [g][2p], [g][2p + 1], [g + 8][2p], [g + 8][2p + 1].
__device__ inline void mma(float (&d)[4], u32 a0, u32 a1, u32 a2, u32 a3, u32 b0, u32 b1) {
    asm("mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 "
        "{%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"
        : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3])
        : "r"(a0), "r"(a1), "r"(a2), "r"(a3), "r"(b0), "r"(b1));
}

// The same over 32 of the summed index. In which order it runs is free while a and b agree, so lane
// 4 g + p takes 8p to 8p + 7 of its rows g and g + 8 and its column g: one load of 16 bytes each.
__device__ inline void mma(float (&d)[4], uint4 a, uint4 a_8, uint4 b) {
    mma(d, a.x, a_8.x, a.y, a_8.y, b.x, b.y);
    mma(d, a.z, a_8.z, a.w, a_8.w, b.z, b.w);
}

// Keys and values of one layer, in pages of 16 positions of a sequence.
//
// A page holds for each key head its keys [16, width], then its values transposed [width, 16], so that
// both come from memory just as `mma` takes them. The engine zeroes all pages once: what stands in places
// without a token is multiplied by 0, and must be a number.
constexpr int PAGE = 16;
struct Cache {
    bf16* pages;        // [pages, kv_heads, 2 * 16 * width]
    const int* tables;  // [sequences, table]: the pages of a sequence
    const int2* rows;   // [rows]: position (-1: no token) and sequence
    int table;          // pages that a sequence can have
    int heads, kv_heads;  // of queries, of keys and values
    int window;  // positions that a row sees, its own among them

    // The first position that one sees.
    __device__ int first_seen(int position) const { return max(0, position + 1 - window); }
};

// A head's keys in a page; its values follow after 16 * width.
__device__ inline bf16* keys_of(const Cache& cache, int page, int head, int width) {
    return cache.pages + ((size_t)page * cache.kv_heads + head) * (2 * PAGE * width);
}

// What the splits of a row's keys gave, to be joined. Split s has keys 256 s to 256 s + 255, whatever the batch.
constexpr int SPLIT = 256;
struct Parts {
    float* mixed;     // [rows, heads, splits, width]: sum of 2^(score - largest) * value
    float2* weights;  // [rows, heads, splits]: the largest score, and the sum of 2^(score - largest)
    int splits;       // that there is room for
    int window;       // as of `Cache`
};

// Gates on what attention gives (Qwen3.5). In the product of queries, keys and values each query has its gate behind it.
struct Gate {
    const float* x;  // [rows, pitch]; null: there are none
    int pitch;
    int width;  // of a head

    // That of a value, and of its neighbours behind it.
    __device__ size_t place(int row, int column) const {
        return (size_t)row * pitch + column / width * 2 * width + width + column % width;
    }

    // Attention's result is rounded first, as `prefill` does it.
    __device__ void apply(int row, int column, float (&values)[8]) const {
        if (!x) return;
        const float* const own = x + place(row, column);
#pragma unroll
        for (int i = 0; i < 8; i++)
            values[i] = wide(narrow(values[i])) * sigmoid(own[i]);
    }
};

// Rows that the next product takes: x, and x A^T behind it. The product's weights are [W, s B], so one
// product gives W x + s B A x, summed in f32 and rounded once.
struct Operand {
    bf16* x;        // [rows, inner + low]
    const bf16* a;  // [low, inner]: the A of all layers that take x, one below the other
    float* sums;    // [slices of inner, rows, low]: on their way between blocks
    u32* arrived;   // [tiles of rows]: zero before and after a launch
    int rows;
    int inner;  // a multiple of 64
    int low;    // a multiple of 8; 0: no adapter
};

constexpr int TILE = 16;    // rows of a block
constexpr int SLICE = 256;  // columns of x of a block
constexpr int WARPS = 8;    // of a block

// Sums the slices of x A^T in their order. Called by the last block of a tile of rows.
__device__ inline void join_slices(const Operand& out, int top) {
    const int pairs = min(TILE, out.rows - top) * out.low / 2;
    for (int i = threadIdx.x; i < pairs; i += 32 * WARPS) {
        const float* from = out.sums + (size_t)top * out.low + 2 * i;
        float2 sum = {0.0f, 0.0f};
#pragma unroll 4
        for (int slice = 0; slice < gridDim.x; slice++) {
            const float2 part = __ldcg((const float2*)(from + (size_t)slice * out.rows * out.low));
            sum.x += part.x;
            sum.y += part.y;
        }
        const int row = top + 2 * i / out.low, column = out.inner + 2 * i % out.low;
        *(u32*)(out.x + (size_t)row * (out.inner + out.low) + column) = pair(sum.x, sum.y);
    }
}

// Writes x and x A^T. Grid: (slices of 256 columns, tiles of 16 rows), 256 threads.
//
// `values(row, column, x)` gives eight neighbouring values of x; a whole warp calls it, for one row.
// Slices of a tile are neighbours in the grid (x), so that what all of them read of its rows is still in the cache.
// Each block multiplies its slice of x by its slice of A, and the last one of a tile to end sums them.
// Bytes beside those of `values`: 2 rows (inner + low) written, 2 inner low read by each tile of rows,
// 8 rows low a slice between blocks. Operations: 2 rows inner low.
template <class Values>
__device__ inline void write_operand(const Operand& out, Values values) {
    __shared__ __align__(16) bf16 tile[TILE][SLICE + 32];  // 32: rows in other banks
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, g = lane / 4, p = lane % 4;
    const int top = blockIdx.y * TILE, left = blockIdx.x * SLICE;
    const int steps = min(SLICE, out.inner - left) / 32;
    uint4 a[SLICE / 32];
    const auto load = [&](int column) {
        const bf16* from = out.a + (size_t)(column + g) * out.inner + left + 8 * p;
#pragma unroll
        for (int i = 0; i < SLICE / 32; i++)
            if (i < steps) a[i] = *(const uint4*)(from + 32 * i);
    };
    // A is on its way while x is computed.
    int column = 8 * warp;
    if (column < out.low) load(column);

    for (int r = warp; r < TILE; r += WARPS) {
        const int row = top + r, at = left + 8 * lane;
        uint4 rounded = {0, 0, 0, 0};
        if (row < out.rows) {
            float x[8];
            values(row, min(at, out.inner - 8), x);
            rounded = {pair(x[0], x[1]), pair(x[2], x[3]), pair(x[4], x[5]), pair(x[6], x[7])};
            if (at < out.inner) *(uint4*)(out.x + (size_t)row * (out.inner + out.low) + at) = rounded;
        }
        *(uint4*)&tile[r][8 * lane] = rounded;
    }
    if (out.low == 0) return;
    __syncthreads();

    for (; column < out.low; column += 8 * WARPS) {
        float d[4] = {};
#pragma unroll
        for (int i = 0; i < SLICE / 32; i++) {
            const int at = 32 * i + 8 * p;
            if (i < steps) mma(d, *(const uint4*)&tile[g][at], *(const uint4*)&tile[g + 8][at], a[i]);
        }
        if (column + 8 * WARPS < out.low) load(column + 8 * WARPS);
        const int row = top + g;
        float* to = out.sums + ((size_t)blockIdx.x * out.rows + row) * out.low + column + 2 * p;
        if (row < out.rows) *(float2*)to = {d[0], d[1]};
        if (row + 8 < out.rows) *(float2*)(to + 8 * out.low) = {d[2], d[3]};
    }

    // The last of a tile's blocks is the one that counts to the end. Fences make the others' sums its to read.
    __shared__ bool last;
    __syncthreads();
    if (threadIdx.x == 0) {
        __threadfence();
        last = atomicAdd(&out.arrived[blockIdx.y], 1) == gridDim.x - 1;
        if (last) out.arrived[blockIdx.y] = 0;
        __threadfence();
    }
    __syncthreads();
    if (last) join_slices(out, top);
}
