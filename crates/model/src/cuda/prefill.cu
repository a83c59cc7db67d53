#include "attention.cuh"

// Attention of prompts and learning passes: as `attend`, for many tokens of a sequence at a time, whose queries share
// each key and value that is read. All splits are joined here, in registers.
//
// A block takes a key head and a tile: tokens of one sequence, neighbours in the pass, as many as fill 128 rows with
// their queries of this head (tokens * heads / kv_heads <= 128). Each of its eight warps has 16 rows. Keys and values come
// to shared memory in pieces of equal size, a run of a split's keys or a quarter of its values' columns (of wide heads a part of
// each), each while the one before it is worked on.
//
// x [rows, pitch] gets what the next product takes; `totals` [rows, heads], or null: log2 of the sum of 2^score over all
// keys, for a backward pass.
// Bytes: 4 width a key and key head by each tile; 4 width a row and head. Operations: 4 width a row, head and key.
// Grid: (kv_heads, tiles), 256 threads.
constexpr int QUARTERS = 4;  // pieces of a split's values, for each part of a head

struct Prefill {
    const bf16* q;      // [rows, heads, width], of `rotate`
    const int2* tiles;  // first row, and how many
    bf16* x;
    float* totals;
    int pitch;
};

// Where a sequence's keys and values of a head stand.
struct Sequence {
    const Cache& cache;
    const int* table;
    int newest;  // its last position
};

// Starts to copy `UNITS` times 16 bytes of each of so many pages to shared memory, from value `first` of a page on. Behind
// the sequence's last page that page is copied again: weights of 0 are multiplied with it, so it must hold numbers.
template <int WIDTH, int UNITS, bool KEYS>
__device__ inline void copy_pages(bf16* piece, const Sequence& sequence, int start, int first, int pages) {
    constexpr int ROW = PART<WIDTH> / 8;  // units of a key
#pragma unroll
    for (int i = 0; i < RUN * ROW / 256; i++) {
        const int unit = threadIdx.x + 256 * i, page = unit / UNITS, own = unit % UNITS;
        if (page >= pages) break;
        const int id = sequence.table[min(start + page * PAGE, sequence.newest) / PAGE];
        const int value = KEYS ? own / ROW * WIDTH + own % ROW * 8 : own * 8;
        const bf16* const from = keys_of(sequence.cache, id, blockIdx.x, WIDTH) + first + value;
        // Odd keys have neighbouring blocks of 64 bytes swapped, and so stand in other banks than even ones.
        const int to = KEYS ? unit ^ unit / ROW % 2 * 4 : unit;
        asm volatile("cp.async.cg.shared.global [%0], [%1], 16;"
                     :: "r"((u32)__cvta_generic_to_shared(piece + 8 * to)), "l"(from) : "memory");
    }
}

template <int WIDTH>
__device__ inline void copy_keys(bf16* piece, const Sequence& sequence, int start, int part) {
    copy_pages<WIDTH, PAGE * PART<WIDTH> / 8, true>(piece, sequence, start, part * PART<WIDTH>, PAGES);
}

template <int WIDTH>
__device__ inline void copy_values(bf16* piece, const Sequence& sequence, int start, int quarter, int runs) {
    constexpr int VALUES = PAGE * PART<WIDTH> / QUARTERS;
    copy_pages<WIDTH, VALUES / 8, false>(piece, sequence, start, PAGE * WIDTH + quarter * VALUES, runs * PAGES);
}

// A quarter of the columns of what a split gives for a warp's queries, which see so many of its keys.
template <int WIDTH>
__device__ inline void mix_split(float (&out)[PART<WIDTH> / 8 / QUARTERS][4], const u32 (&weights)[RUNS][PAGES][4],
                                 const float (&factors)[2][RUNS], const bf16* values, int seen) {
    constexpr int COLUMNS = PART<WIDTH> / 8 / QUARTERS;  // of 8 values
#pragma unroll
    for (int run = 0; run < RUNS; run++) {
        if (run * RUN >= seen) continue;
        float mixed[COLUMNS][4] = {};
#pragma unroll
        for (int i = 0; i < PAGES; i++) mix(mixed, weights[run][i], values + (run * PAGES + i) * 8 * COLUMNS * PAGE);
#pragma unroll
        for (int i = 0; i < 4 * COLUMNS; i++)
            out[i / 4][i % 4] = __fmaf_rn(factors[i / 2 % 2][run], mixed[i / 4][i % 4], out[i / 4][i % 4]);
    }
}

// A query of a tile: its token among the tile's, and its head.
struct Query {
    int token, head;

    // That of a lane's row g (r = 0) or g + 8.
    __device__ Query(const Cache& cache, int r) {
        const int group = cache.heads / cache.kv_heads, own = threadIdx.x / 32 * 16 + 8 * r + threadIdx.x % 32 / 4;
        token = own / group;
        head = blockIdx.x * group + own % group;
    }
};

// Finds where a lane's queries begin, and the positions of their tokens. Position -1 masks the scores of a row without one.
template <int WIDTH>
__device__ inline void find_queries(u32 (&q)[2], int (&position)[2], const Prefill& pass, const Cache& cache,
                                    int2 tile, int newest) {
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const Query own(cache, r);
        position[r] = own.token < tile.y ? newest - (tile.y - 1 - own.token) : -1;
        const size_t row = tile.x + min(own.token, tile.y - 1);
        q[r] = (row * cache.heads + own.head) * WIDTH + threadIdx.x % 4 * 8;
    }
}

// Adds a part of the heads to the scores of a run, in the order of `score`. The queries come from the cache for each run,
// because they don't fit into registers beside the results.
template <int WIDTH>
__device__ inline void score_run(float (&scores)[PAGES][2][4], const bf16* queries, const u32 (&q)[2], int part,
                                 const bf16* keys) {
    const int g = threadIdx.x % 32 / 4, p = threadIdx.x % 4;
#pragma unroll
    for (int i = 0; i < PART<WIDTH> / 32; i++) {
        const int column = part * PART<WIDTH> + 32 * i;
        const uint4 upper = *(const uint4*)(queries + q[0] + column), lower = *(const uint4*)(queries + q[1] + column);
#pragma unroll
        for (int j = 0; j < 2 * PAGES; j++) {
            const bf16* const key = keys + (j / 2 * PAGE + key_of_column(g, j % 2)) * PART<WIDTH> + 8 * p;
            mma(scores[j / 2][j % 2], upper, lower, *(const uint4*)(key + 32 * (i ^ g % 2)));
        }
    }
}

template <int WIDTH>
__device__ inline void write_rows(const Prefill& pass, const Cache& cache, const float (&out)[WIDTH / 8][4],
                                  const Softmax (&softmax)[2]) {
    const int p = threadIdx.x % 4;
    const int2 tile = pass.tiles[blockIdx.y];
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const Query own(cache, r);
        if (own.token >= tile.y) continue;
        const size_t row = tile.x + own.token;
        if (pass.totals && p == 0) pass.totals[row * cache.heads + own.head] = softmax[r].total();
        const float share = 1.0f / softmax[r].sum;
        bf16* const to = pass.x + row * pass.pitch + own.head * WIDTH + 2 * p;
#pragma unroll
        for (int j = 0; j < WIDTH / 8; j++)
            *(u32*)(to + 8 * j) = pair(out[j][2 * r] * share, out[j][2 * r + 1] * share);
    }
}

template <int WIDTH>
__device__ inline void prefill(const Prefill& pass, const Cache& cache) {
    constexpr int PARTS = WIDTH / PART<WIDTH>, COLUMNS = PART<WIDTH> / 8 / QUARTERS;
    __shared__ __align__(16) bf16 pieces[2][RUN * PART<WIDTH>];
    const int2 tile = pass.tiles[blockIdx.y], newest = cache.rows[tile.x + tile.y - 1];
    const Sequence sequence = {cache, cache.tables + (size_t)newest.y * cache.table, newest.x};
    // The first split that any row of the tile sees something of.
    const int oldest = cache.first_seen(newest.x + 1 - tile.y) / SPLIT * SPLIT;
    copy_keys<WIDTH>(pieces[0], sequence, oldest, 0);
    u32 q[2];
    int position[2];
    find_queries<WIDTH>(q, position, pass, cache, tile, newest.x);
    // Keys that any of the warp's queries sees.
    const int seen = __reduce_max_sync(WARP, max(position[0], position[1])) + 1;

    float out[WIDTH / 8][4] = {};
    Softmax softmax[2];
    int now = 0;
    // Waits for the piece that is on its way and returns it. The other one, `pieces[now]`, is free from then on.
    const auto next = [&] {
        asm volatile("cp.async.wait_all;" ::: "memory");
        __syncthreads();
        now ^= 1;
        return pieces[now ^ 1];
    };
    for (int start = oldest; start <= newest.x; start += SPLIT) {
        const int runs = min(RUNS, (newest.x - start) / RUN + 1);
        u32 weights[RUNS][PAGES][4] = {};
        float2 of_runs[2][RUNS];
#pragma unroll
        for (int run = 0; run < RUNS; run++) {
            float2 of_run[2] = {{LOWEST, 0.0f}, {LOWEST, 0.0f}};
            const int first = start + run * RUN;
            if (run < runs) {
                float scores[PAGES][2][4] = {};
#pragma unroll
                for (int part = 0; part < PARTS; part++) {
                    const bf16* const keys = next();
                    if (part + 1 < PARTS)
                        copy_keys<WIDTH>(pieces[now], sequence, first, part + 1);
                    else if (run + 1 < runs)
                        copy_keys<WIDTH>(pieces[now], sequence, first + RUN, 0);
                    else
                        copy_values<WIDTH>(pieces[now], sequence, start, 0, runs);
                    if (first < seen) score_run<WIDTH>(scores, pass.q, q, part, keys);
                }
                if (first < seen) soften(weights[run], of_run, scores, position, first, cache.window);
            }
            of_runs[0][run] = of_run[0];
            of_runs[1][run] = of_run[1];
        }
        float factors[2][RUNS];
        float2 of_split[2];
#pragma unroll
        for (int r = 0; r < 2; r++) of_split[r] = softmax[r].add(join_runs(of_runs[r], factors[r]));
#pragma unroll
        for (int quarter = 0; quarter < QUARTERS * PARTS; quarter++) {
            const bf16* const values = next();
            if (quarter + 1 < QUARTERS * PARTS)
                copy_values<WIDTH>(pieces[now], sequence, start, quarter + 1, runs);
            else if (start + SPLIT <= newest.x)
                copy_keys<WIDTH>(pieces[now], sequence, start + SPLIT, 0);
            float split[COLUMNS][4] = {};
            mix_split<WIDTH>(split, weights, factors, values, seen - start);
#pragma unroll
            for (int i = 0; i < 4 * COLUMNS; i++) {
                float& sum = out[quarter * COLUMNS + i / 4][i % 4];
                sum = join(sum, of_split[i / 2 % 2].x, split[i / 4][i % 4], of_split[i / 2 % 2].y);
            }
        }
    }
    write_rows<WIDTH>(pass, cache, out, softmax);
}

KERNEL(256, 1) prefill_64(Prefill pass, Cache cache) { prefill<64>(pass, cache); }
KERNEL(256, 1) prefill_128(Prefill pass, Cache cache) { prefill<128>(pass, cache); }
KERNEL(256, 1) prefill_256(Prefill pass, Cache cache) { prefill<256>(pass, cache); }
