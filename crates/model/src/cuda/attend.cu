#include "attention.cuh"
#include "rotate.cuh"

// Attention of decoding: a token's row to its sequence's pages, up to its own position. Gives softmax(q k^T) v for each
// split of 256 keys, to be joined, so that many blocks share a long sequence.
//
// A block takes a row and a key head; the queries of this head are rows of `mma`, of which there are 16. Of a split each
// of the block's four warps takes a run of 64 keys, all scores at once. Each block rotates its queries itself, and the one
// with the row's own position stores its key and value, which saves each layer a kernel that this one would wait for.
// With draft tokens, rows need each other's keys, so `rotate` has stored them and `stores_keys` is 0.
//
// Bytes: 4 width a key and key head, 4 width a head and split written. Operations: 64 width a key and key head.
// Grid: (rows, kv_heads, any), 128 threads; the splits are dealt out over z.
template <int WIDTH>
struct Mixed {
    float values[RUNS][16][PART<WIDTH> + 8];  // 8: rows in other banks
    float2 softmax[RUNS][16];
};

// Joins the runs of a split and writes it: the values from `first` on.
template <int WIDTH>
__device__ inline void write_part(const Mixed<WIDTH>& mixed, int heads, int group, int split, int first,
                                  const Parts& parts) {
    constexpr int UNITS = PART<WIDTH> / 4;
    for (int i = threadIdx.x; i < group * UNITS; i += 32 * RUNS) {
        const int head = i / UNITS, column = i % UNITS * 4;
        float2 runs[RUNS];
        float factors[RUNS];
#pragma unroll
        for (int run = 0; run < RUNS; run++) runs[run] = mixed.softmax[run][head];
        const float2 softmax = join_runs(runs, factors);
        float4 out = {0.0f, 0.0f, 0.0f, 0.0f};
#pragma unroll
        for (int run = 0; run < RUNS; run++) {
            const float4 v = *(const float4*)&mixed.values[run][head][column];
            out = {__fmaf_rn(factors[run], v.x, out.x), __fmaf_rn(factors[run], v.y, out.y),
                   __fmaf_rn(factors[run], v.z, out.z), __fmaf_rn(factors[run], v.w, out.w)};
        }
        const size_t at = ((size_t)blockIdx.x * heads + blockIdx.y * group + head) * parts.splits + split;
        *(float4*)(parts.mixed + at * WIDTH + first + column) = out;
        if (first + column == 0) parts.weights[at] = softmax;
    }
}

template <int WIDTH>
__device__ inline void attend(const float* qkv, const Heads& model, const Cache& cache, const Parts& parts, bool stores_keys) {
    __shared__ __align__(16) bf16 queries[16][WIDTH];
    __shared__ __align__(16) Mixed<WIDTH> mixed;
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, g = lane / 4, p = lane % 4;
    const int2 row = cache.rows[blockIdx.x];
    if (row.x < 0) return;
    const int group = cache.heads / cache.kv_heads;
    const int* table = cache.tables + (size_t)row.y * cache.table;

    const int first_split = cache.first_seen(row.x) / SPLIT + blockIdx.z, last_split = row.x / SPLIT;
    if (first_split > last_split) return;
    const bool stores = stores_keys && (last_split - first_split) % gridDim.z == 0;
    for (int i = warp; i < group + (stores ? 2 : 0); i += RUNS) {
        const int head = i < group ? blockIdx.y * group + i : cache.heads + (i - group) * cache.kv_heads + blockIdx.y;
        rotate_head<WIDTH>(qkv, model, cache, blockIdx.x, row, head, queries[i % 16]);
    }
    __syncthreads();

    uint4 q[2][WIDTH / 32] = {};
    int position[2] = {-1, -1};
#pragma unroll
    for (int r = 0; r < 2; r++) {
        if (g + 8 * r >= group) continue;
        position[r] = row.x;
#pragma unroll
        for (int i = 0; i < WIDTH / 32; i++) q[r][i] = *(const uint4*)&queries[g + 8 * r][32 * i + 8 * p];
    }

    for (int split = first_split; split <= last_split; split += gridDim.z) {
        const int start = split * SPLIT + warp * RUN;
        float2 softmax[2] = {{LOWEST, 0.0f}, {LOWEST, 0.0f}};
        int pages[PAGES];
        u32 weights[PAGES][4];
        float out[PART<WIDTH> / 8][4] = {};
        // The values of a head from `first` on.
        const auto add = [&](int first) {
#pragma unroll
            for (int i = 0; i < PAGES; i++)
                mix(out, weights[i], keys_of(cache, pages[i], blockIdx.y, WIDTH) + PAGE * (WIDTH + first));
        };
        if (start <= row.x) {
            // Behind the last page the last one stands again, its scores masked: no branch parts the loads.
#pragma unroll
            for (int i = 0; i < PAGES; i++) pages[i] = table[min(start / PAGE + i, row.x / PAGE)];
            float scores[PAGES][2][4] = {};
#pragma unroll
            for (int i = 0; i < PAGES; i++)
                score<WIDTH>(scores[i], q, keys_of(cache, pages[i], blockIdx.y, WIDTH));
            soften(weights, softmax, scores, position, start, cache.window);
            add(0);
        }
#pragma unroll
        for (int first = 0; first < WIDTH; first += PART<WIDTH>) {
            if (first > 0) {
#pragma unroll
                for (int i = 0; i < PART<WIDTH> / 2; i++) out[i / 4][i % 4] = 0.0f;
                if (start <= row.x) add(first);
            }
#pragma unroll
            for (int r = 0; r < 2; r++) {
                if (p == 0) mixed.softmax[warp][g + 8 * r] = softmax[r];
#pragma unroll
                for (int j = 0; j < PART<WIDTH> / 8; j++)
                    *(float2*)&mixed.values[warp][g + 8 * r][8 * j + 2 * p] = {out[j][2 * r], out[j][2 * r + 1]};
            }
            __syncthreads();
            write_part<WIDTH>(mixed, cache.heads, group, split, first, parts);
            __syncthreads();
        }
    }
}

KERNEL(128, 3) attend_64(const float* qkv, Heads model, Cache cache, Parts parts, int stores_keys) {
    attend<64>(qkv, model, cache, parts, stores_keys);
}
KERNEL(128, 2) attend_128(const float* qkv, Heads model, Cache cache, Parts parts, int stores_keys) {
    attend<128>(qkv, model, cache, parts, stores_keys);
}
KERNEL(128, 2) attend_256(const float* qkv, Heads model, Cache cache, Parts parts, int stores_keys) {
    attend<256>(qkv, model, cache, parts, stores_keys);
}
