#include "attention.cuh"

// Gradients of attention over the packed rows of a learning pass, without atomics: one kernel for those of keys and
// values, whose blocks hold keys and go over the queries that see them, and one for those of queries, whose blocks go
// over keys. Both compute the scores again. Of heads of 256 a block writes a half.
//
// p = 2^(q k - total), dp = d v, ds = p (dp - sum(d mixed)); dv = sum p d, dk = sum ds q, dq = sum ds k.
//
// A key's row is seen by rows from its own on: by its sequence's, and a prompt's also by those of its completions,
// which stand behind it. So in all cases a query sees the keys that don't come after it, among those of its `Span`s.
//
// Bytes: 4 width a row and head for each block that goes over it, mostly from the cache, and 4 width written (keys: 8).
// Operations: 6 width a head, query and key (keys: 8). Grid: (heads, tiles, parts of a head), 256 threads.
struct Packed {
    const bf16* q;   // [rows, heads, width], scaled as `rotate` does
    const bf16* kv;  // [rows, 2 kv_heads, width]
    const bf16* d;   // [rows, pitch]: the gradient of what attention gave
    const float2* sums;  // [rows, heads]: of `attend_sums`
    const int2* places;  // [rows]: position and sequence
    int pitch;
    int heads, kv_heads;
    int window;  // positions that a row sees, its own among them; 0: all up to it
};

constexpr int HELD = 128;     // rows that a block holds at most, 16 a warp

// Rows of a step over the others.
template <int WIDTH>
constexpr int STREAMED = WIDTH > 128 ? 16 : 32;

// Up to 128 neighbouring rows of a sequence, and the rows that they are multiplied with: two runs.
struct BackTile {
    int first, count;
    int start[2], len[2];

    __device__ int row(int i) const { return i < len[0] ? start[0] + i : start[1] + i - len[0]; }

    // Where one of its own rows stands among those that it is multiplied with.
    template <bool KEYS>
    __device__ int index(int row) const { return KEYS ? row - start[0] : row - start[1] + len[0]; }
};

// sums = (log2 of the sum of 2^score, sum of d mixed) of a row and head. `mixed` and d [rows, pitch].
// Bytes: 4 rows heads width. Grid: (rows heads / 4), 128 threads, a warp a head.
KERNEL(128, 8) attend_sums(const float* totals, const bf16* mixed, const bf16* d, float2* sums, int pitch, int heads,
                           int width, int rows) {
    const int lane = threadIdx.x % 32, at = blockIdx.x * 4 + threadIdx.x / 32;
    if (at >= rows * heads) return;
    const size_t start = (size_t)(at / heads) * pitch + at % heads * width;
    float sum = 0.0f;
    for (int i = 2 * lane; i < width; i += 64) {
        const u32 x = *(const u32*)(mixed + start + i), y = *(const u32*)(d + start + i);
        sum += first(x) * first(y) + second(x) * second(y);
    }
    sum = warp_sum(sum);
    if (lane == 0) sums[at] = {totals[at], sum};
}

// Four 8 x 8 matrices from shared memory; lane 8 m + r gives where row r of matrix m begins. Lane 4 g + p gets of each
// [g][2p] and its right neighbour; transposed [2p][g] and the one below.
template <bool TRANSPOSED>
__device__ inline void load_matrices(u32 (&to)[4], const bf16* row) {
    const u32 at = (u32)__cvta_generic_to_shared(row);
    if (TRANSPOSED)
        asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];"
                     : "=r"(to[0]), "=r"(to[1]), "=r"(to[2]), "=r"(to[3]) : "r"(at) : "memory");
    else
        asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
                     : "=r"(to[0]), "=r"(to[1]), "=r"(to[2]), "=r"(to[3]) : "r"(at) : "memory");
}

// Rows of a step: of queries and d, or of keys and values; of queries also their `sums`.
template <int WIDTH>
struct Streamed {
    bf16 rows[2][STREAMED<WIDTH>][WIDTH + 8];  // 8: rows in other banks
    float2 sums[STREAMED<WIDTH>];
    int2 places[STREAMED<WIDTH>];
};

// Copies `BYTES` to shared memory, which are there after the copies were waited for.
template <int BYTES>
__device__ inline void copy(void* to, const void* from) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], %2;"
                 :: "r"((u32)__cvta_generic_to_shared(to)), "l"(from), "n"(BYTES) : "memory");
}

// Two rows, 8 apart, as the left side of `mma`.
template <int WIDTH>
__device__ inline void hold(u32 (&to)[WIDTH / 16][4], const bf16* from, int pitch, const int (&rows)[2]) {
#pragma unroll
    for (int i = 0; i < WIDTH / 16; i++)
#pragma unroll
        for (int j = 0; j < 4; j++)
            to[i][j] = *(const u32*)(from + (size_t)rows[j % 2] * pitch + 16 * i + j / 2 * 8 + threadIdx.x % 4 * 2);
}

// d [16, 16] = held rows times 16 of those in shared memory.
template <int WIDTH>
__device__ inline void multiply(float (&d)[2][4], const u32 (&held)[WIDTH / 16][4], const bf16 (*rows)[WIDTH + 8]) {
    const int lane = threadIdx.x % 32;
#pragma unroll
    for (int half = 0; half < 2; half++)
#pragma unroll
        for (int i = 0; i < WIDTH / 32; i++) {
            u32 b[4];
            load_matrices<false>(b, &rows[8 * half + lane % 8][32 * i + lane / 8 * 8]);
            mma(d[half], held[2 * i][0], held[2 * i][1], held[2 * i][2], held[2 * i][3], b[0], b[1]);
            mma(d[half], held[2 * i + 1][0], held[2 * i + 1][1], held[2 * i + 1][2], held[2 * i + 1][3], b[2], b[3]);
        }
}

// out [16, part] += weights [16, 16] times the values from `first` on of 16 rows in shared memory.
template <int WIDTH>
__device__ inline void accumulate(float (&out)[PART<WIDTH> / 8][4], const float (&weights)[2][4],
                                  const bf16 (*rows)[WIDTH + 8], int first) {
    const int lane = threadIdx.x % 32;
    u32 a[4];
#pragma unroll
    for (int i = 0; i < 4; i++) a[i] = pair(weights[i / 2][i % 2 * 2], weights[i / 2][i % 2 * 2 + 1]);
#pragma unroll
    for (int j = 0; j < PART<WIDTH> / 16; j++) {
        u32 b[4];
        load_matrices<true>(b, &rows[lane % 16][first + 16 * j + lane / 16 * 8]);
        mma(out[2 * j], a[0], a[1], a[2], a[3], b[0], b[1]);
        mma(out[2 * j + 1], a[0], a[1], a[2], a[3], b[2], b[3]);
    }
}

template <int WIDTH>
__device__ inline void write(float* to, const float (&out)[PART<WIDTH> / 8][4], const Packed& pass, const BackTile& tile,
                             const int (&rows)[2], int first) {
#pragma unroll
    for (int r = 0; r < 2; r++) {
        if (rows[r] >= tile.first + tile.count) continue;
        float* row = to + ((size_t)rows[r] * pass.heads + blockIdx.x) * WIDTH + first + threadIdx.x % 4 * 2;
#pragma unroll
        for (int j = 0; j < PART<WIDTH> / 8; j++) *(float2*)(row + 8 * j) = {out[j][2 * r], out[j][2 * r + 1]};
    }
}

// KEYS: blocks hold keys and values, `x` and `y` are their gradients; else queries and d, and `x` is the gradient.
template <int WIDTH, bool KEYS>
__device__ inline void attend_back(const Packed& pass, const BackTile* tiles, float* x, float* y) {
    constexpr int STEP = STREAMED<WIDTH>;
    __shared__ __align__(16) Streamed<WIDTH> streamed[2];
    const int part = WIDTH > PART<WIDTH> ? blockIdx.z * PART<WIDTH> : 0;
    const BackTile tile = tiles[blockIdx.y];
    const int lane = threadIdx.x % 32, g = lane / 4, p = lane % 4, all = tile.len[0] + tile.len[1];
    const int head = blockIdx.x, key_head = head / (pass.heads / pass.kv_heads);
    const bf16* const keys = pass.kv + key_head * WIDTH;
    const bf16* const sides[2][2] = {{pass.q + head * WIDTH, pass.d + head * WIDTH},
                                     {keys, keys + pass.kv_heads * WIDTH}};
    const int pitches[2][2] = {{pass.heads * WIDTH, pass.pitch},
                               {2 * pass.kv_heads * WIDTH, 2 * pass.kv_heads * WIDTH}};
    const float2* const sums = pass.sums + head;
    const auto load = [&](int begin) {
        constexpr int UNITS = WIDTH / 8;  // of 16 bytes a row
        Streamed<WIDTH>& to = streamed[begin / STEP % 2];
#pragma unroll
        for (int i = 0; i < STEP * UNITS / 256; i++) {
            const int unit = threadIdx.x % UNITS * 8, at = threadIdx.x / UNITS + i * (256 / UNITS);
            // Behind the last row it stands again, its scores masked.
            const int row = tile.row(min(begin + at, all - 1));
#pragma unroll
            for (int side = 0; side < 2; side++)
                copy<16>(&to.rows[side][at][unit], sides[!KEYS][side] + (size_t)row * pitches[!KEYS][side] + unit);
        }
        if (KEYS && threadIdx.x < STEP)
            copy<8>(&to.sums[threadIdx.x], sums + (size_t)tile.row(min(begin + (int)threadIdx.x, all - 1)) * pass.heads);
        if (pass.window && threadIdx.x < STEP)
            copy<8>(&to.places[threadIdx.x], pass.places + tile.row(min(begin + (int)threadIdx.x, all - 1)));
    };
    load(0);

    const int own = tile.first + threadIdx.x / 32 * 16 + g, last = tile.first + tile.count - 1;
    const int rows[2] = {own, own + 8}, read[2] = {min(own, last), min(own + 8, last)};
    const int index[2] = {tile.index<KEYS>(read[0]), tile.index<KEYS>(read[1])};
    int position[2] = {};
    if (pass.window)
#pragma unroll
        for (int r = 0; r < 2; r++) position[r] = pass.places[read[r]].x;
    // The other rows that matter to the warp: for keys from `edge` on, for queries up to it. None if it has no rows.
    const bool idle = (int)threadIdx.x / 32 * 16 >= tile.count;
    const int edge = KEYS ? idle ? all + STEP : __reduce_min_sync(WARP, index[0])
                          : idle ? -1 : __reduce_max_sync(WARP, index[1]);
    u32 held[2][WIDTH / 16][4];
#pragma unroll
    for (int i = 0; i < 2; i++) hold<WIDTH>(held[i], sides[KEYS][i], pitches[KEYS][i], read);
    float2 own_sums[2] = {};
    if (!KEYS)
#pragma unroll
        for (int r = 0; r < 2; r++) own_sums[r] = sums[(size_t)read[r] * pass.heads];
    float out[KEYS ? 2 : 1][PART<WIDTH> / 8][4] = {};

    for (int begin = 0; begin < all; begin += STEP) {
        asm volatile("cp.async.wait_all;" ::: "memory");
        __syncthreads();
        if (begin + STEP < all) load(begin + STEP);
        const Streamed<WIDTH>& now = streamed[begin / STEP % 2];
#pragma unroll 1
        for (int start = 0; start < STEP; start += 16) {
            const int first = begin + start;
            if (KEYS ? first + 15 < edge : first > edge) continue;
            float scores[2][4] = {}, ds[2][4] = {};
            multiply<WIDTH>(scores, held[0], &now.rows[0][start]);
            multiply<WIDTH>(ds, held[1], &now.rows[1][start]);
#pragma unroll
            for (int i = 0; i < 8; i++) {
                const int other = start + i / 4 * 8 + 2 * p + i % 2, at = begin + other;
                // For keys, index and position of the lower row follow from the upper one's, which saves registers. That
                // is wrong only for rows that aren't written.
                const int mine = KEYS ? index[0] + i / 2 % 2 * 8 : index[i / 2 % 2];
                const float2 sums = KEYS ? now.sums[other] : own_sums[i / 2 % 2];
                float &score = scores[i / 4][i % 4], &d = ds[i / 4][i % 4];
                bool seen = KEYS ? at >= mine && at < all : at <= mine;
                if (pass.window) {
                    const int apart = now.places[other].x - (KEYS ? position[0] + i / 2 % 2 * 8 : position[i / 2 % 2]);
                    seen = seen && (KEYS ? apart : -apart) < pass.window;
                }
                score = seen ? power_of_two(score - sums.x) : 0.0f;
                d = score * (d - sums.y);
            }
            accumulate<WIDTH>(out[0], ds, &now.rows[0][start], part);
            if (KEYS) accumulate<WIDTH>(out[KEYS], scores, &now.rows[1][start], part);
        }
    }
    write<WIDTH>(x, out[0], pass, tile, rows, part);
    if (KEYS) write<WIDTH>(y, out[KEYS], pass, tile, rows, part);
}

KERNEL(256, 1) attend_keys_back_64(Packed pass, const BackTile* tiles, float* dk, float* dv) {
    attend_back<64, true>(pass, tiles, dk, dv);
}
KERNEL(256, 1) attend_keys_back_128(Packed pass, const BackTile* tiles, float* dk, float* dv) {
    attend_back<128, true>(pass, tiles, dk, dv);
}
KERNEL(256, 2) attend_queries_back_64(Packed pass, const BackTile* tiles, float* dq) {
    attend_back<64, false>(pass, tiles, dq, nullptr);
}
KERNEL(256, 1) attend_queries_back_128(Packed pass, const BackTile* tiles, float* dq) {
    attend_back<128, false>(pass, tiles, dq, nullptr);
}
KERNEL(256, 1) attend_keys_back_256(Packed pass, const BackTile* tiles, float* dk, float* dv) {
    attend_back<256, true>(pass, tiles, dk, dv);
}
KERNEL(256, 1) attend_queries_back_256(Packed pass, const BackTile* tiles, float* dq) {
    attend_back<256, false>(pass, tiles, dq, nullptr);
}
