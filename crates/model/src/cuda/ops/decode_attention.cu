// Paged attention for decoding, with split-KV as in Flash-Decoding, so that many blocks share a long sequence. It
// writes a partial result for each split of 256 keys, and `merge_attention_splits` combines them.
//
// A block handles one token and one KV head. The query heads of that GQA group are the rows of the MMA, and each of the
// four warps takes one tile of 64 keys. RoPE is fused: every block rotates its own queries, and the block with the last
// split also stores the new key and value. Draft tokens need each other's keys, so with drafts `rope_and_cache` runs
// first and `stores_keys` is 0. A block then fills the MMA's idle rows with further tokens of its sequence, which share
// one read of the KV cache.
//
// A warp copies its keys and then its values to its own part of the shared memory. On Hopper both are requested before
// the previous kernel has ended.
//
// Grid: (rows, kv_heads, splits), 128 threads.
#include "attention.cuh"
#include "hopper.cuh"
#include "rope.cuh"

// A warp's memory holds one chunk of the head: of its keys, then of its values, and then of its output.
template <int HEAD_DIM>
union WarpMemory {
    bf16 tile[TILE_KEYS * HEAD_CHUNK<HEAD_DIM>];
    float out[16][HEAD_CHUNK<HEAD_DIM> + 8];  // The padding avoids bank conflicts.
};

template <int HEAD_DIM>
struct DecodeMemory {
    WarpMemory<HEAD_DIM> warps[TILES_PER_SPLIT];
    bf16 queries[16][HEAD_DIM];
    float2 softmax[TILES_PER_SPLIT][16];
};

// The pages of a warp's tile of keys. Those past the end repeat the last one, whose scores are masked.
template <int HEAD_DIM>
struct TilePages {
    static constexpr int VECTORS_PER_KEY = HEAD_CHUNK<HEAD_DIM> / 8;
    const bf16* keys[PAGES_PER_TILE];

    __device__ TilePages(const KvCache& cache, const int* page_table, int start, int last_position) {
#pragma unroll
        for (int i = 0; i < PAGES_PER_TILE; i++) {
            const int page = page_table[min(start / PAGE_SIZE + i, last_position / PAGE_SIZE)];
            keys[i] = page_keys(cache, page, blockIdx.y, HEAD_DIM);
        }
    }

    __device__ void prefetch(int first, int elements) const {
#pragma unroll
        for (int i = 0; i < PAGES_PER_TILE; i++)
            if (threadIdx.x % 32 == 0) prefetch_to_l2(keys[i] + first, 2 * elements);
    }

    // Starts copying the chunk of the keys or of the values that begins at dimension `first`.
    template <bool KEYS>
    __device__ void copy(bf16* tile, int first) const {
#pragma unroll
        for (int i = 0; i < PAGES_PER_TILE; i++)
#pragma unroll
            for (int j = 0; j < PAGE_SIZE * VECTORS_PER_KEY; j += 32) {
                const int vector = j + threadIdx.x % 32, key = vector / VECTORS_PER_KEY;
                const int src = KEYS ? key * HEAD_DIM + first + vector % VECTORS_PER_KEY * 8
                                     : PAGE_SIZE * (HEAD_DIM + first) + 8 * vector;
                const int dst = KEYS ? swizzled_key_vector<HEAD_DIM>(vector) : vector;
                cp_async_streaming(tile + i * PAGE_SIZE * HEAD_CHUNK<HEAD_DIM> + 8 * dst, keys[i] + src);
            }
    }
};

__device__ inline void wait_for_tile() {
    cp_async_wait_all();
    __syncwarp();
}

// Returns how many tokens this block handles from its own row on, or 0 if an earlier block handles that row.
__device__ inline int tokens_of_block(const KvCache& cache, int sequence, int max_tokens) {
    const int row = blockIdx.x;
    int earlier = 0;
    while (earlier < row && cache.positions[row - earlier - 1].y == sequence) earlier++;
    if (earlier % max_tokens != 0) return 0;

    int tokens = 1;
    while (tokens < max_tokens && row + tokens < gridDim.x && cache.positions[row + tokens].y == sequence) tokens++;
    return tokens;
}

// Merges the tiles of a split, and writes the chunk of the head that starts at dimension `first`.
template <int HEAD_DIM>
__device__ inline void store_split(const DecodeMemory<HEAD_DIM>& tiles, int heads, int group, int tokens, int split,
                                   int first, const SplitPartials& partials) {
    constexpr int VECTORS = HEAD_CHUNK<HEAD_DIM> / 4;
    for (int i = threadIdx.x; i < tokens * group * VECTORS; i += 32 * TILES_PER_SPLIT) {
        const int query = i / VECTORS, column = i % VECTORS * 4;
        float2 tile_softmax[TILES_PER_SPLIT];
        float factors[TILES_PER_SPLIT];
#pragma unroll
        for (int tile = 0; tile < TILES_PER_SPLIT; tile++) tile_softmax[tile] = tiles.softmax[tile][query];
        const float2 softmax = merge_tiles(tile_softmax, factors);
        float4 out = {0.0f, 0.0f, 0.0f, 0.0f};
#pragma unroll
        for (int tile = 0; tile < TILES_PER_SPLIT; tile++) {
            const float4 v = *(const float4*)&tiles.warps[tile].out[query][column];
            out = {__fmaf_rn(factors[tile], v.x, out.x), __fmaf_rn(factors[tile], v.y, out.y),
                   __fmaf_rn(factors[tile], v.z, out.z), __fmaf_rn(factors[tile], v.w, out.w)};
        }
        const size_t row = blockIdx.x + query / group;
        const size_t index = (row * heads + blockIdx.y * group + query % group) * partials.splits + split;
        *(float4*)(partials.out + index * HEAD_DIM + first + column) = out;
        if (first + column == 0) partials.softmax[index] = softmax;
    }
}

// The queries of a block, and the first key of this warp's tile.
struct DecodeTile {
    int2 row;  // x is the first token's position, and y is the sequence.
    int group, tokens, start;

    __device__ int last_position() const { return row.x + tokens - 1; }
    __device__ bool has_keys() const { return start <= last_position(); }
};

// Computes the softmax of the warp's tile. The copy of the first chunk of its keys has been started.
template <int HEAD_DIM>
__device__ inline void score_tile(u32 (&probs)[PAGES_PER_TILE][4], float2 (&softmax)[2], DecodeMemory<HEAD_DIM>& memory,
                                  const TilePages<HEAD_DIM>& pages, const DecodeTile& tile, int window) {
    bf16* const keys = memory.warps[threadIdx.x / 32].tile;
    u32 q_offsets[2];
    int position[2];
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const int query = threadIdx.x % 32 / 4 + 8 * r, queries = tile.tokens * tile.group;
        position[r] = query < queries ? tile.row.x + query / tile.group : -1;
        q_offsets[r] = min(query, queries - 1) * HEAD_DIM + threadIdx.x % 4 * 8;
    }

    float scores[PAGES_PER_TILE][2][4] = {};
#pragma unroll
    for (int first = 0; first < HEAD_DIM; first += HEAD_CHUNK<HEAD_DIM>) {
        if (first > 0) pages.template copy<true>(keys, first);
        wait_for_tile();
        qk_tile<HEAD_DIM>(scores, memory.queries[0], q_offsets, first / HEAD_CHUNK<HEAD_DIM>, keys);
        __syncwarp();
    }
    pages.template copy<false>(keys, 0);
    masked_softmax_tile(probs, softmax, scores, position, tile.start, window);
}

template <int HEAD_DIM>
__device__ inline void attend_to_split(DecodeMemory<HEAD_DIM>& memory, const TilePages<HEAD_DIM>& pages,
                                       const DecodeTile& tile, const KvCache& cache, const SplitPartials& partials) {
    const int warp = threadIdx.x / 32, quad = threadIdx.x % 32 / 4, quad_lane = threadIdx.x % 4;
    WarpMemory<HEAD_DIM>& own = memory.warps[warp];
    float2 softmax[2] = {{MIN_SCORE, 0.0f}, {MIN_SCORE, 0.0f}};
    u32 probs[PAGES_PER_TILE][4];
    if (tile.has_keys()) score_tile(probs, softmax, memory, pages, tile, cache.window);

#pragma unroll
    for (int first = 0; first < HEAD_DIM; first += HEAD_CHUNK<HEAD_DIM>) {
        if (first > 0) __syncthreads();
        float out[HEAD_CHUNK<HEAD_DIM> / 8][4] = {};
        if (tile.has_keys()) {
            if (first > 0) pages.template copy<false>(own.tile, first);
            wait_for_tile();
#pragma unroll
            for (int i = 0; i < PAGES_PER_TILE; i++)
                accumulate_pv(out, probs[i], own.tile + i * PAGE_SIZE * HEAD_CHUNK<HEAD_DIM>);
            __syncwarp();
        }
#pragma unroll
        for (int r = 0; r < 2; r++) {
            if (quad + 8 * r >= tile.tokens * tile.group) continue;
            if (quad_lane == 0) memory.softmax[warp][quad + 8 * r] = softmax[r];
#pragma unroll
            for (int j = 0; j < HEAD_CHUNK<HEAD_DIM> / 8; j++)
                *(float2*)&own.out[quad + 8 * r][8 * j + 2 * quad_lane] = {out[j][2 * r], out[j][2 * r + 1]};
        }
        __syncthreads();
        store_split<HEAD_DIM>(memory, cache.heads, tile.group, tile.tokens, tile.start / SPLIT_KEYS, first, partials);
    }
}

template <int HEAD_DIM>
__device__ inline void decode_attention(const float* qkv, const RopeArgs& rope, const KvCache& cache,
                                        const SplitPartials& partials, bool stores_keys) {
    extern __shared__ __align__(16) bf16 shared[];
    DecodeMemory<HEAD_DIM>& memory = *(DecodeMemory<HEAD_DIM>*)shared;
    let_next_kernel_start();
    const int warp = threadIdx.x / 32, split = blockIdx.z, group = cache.heads / cache.kv_heads;
    const int2 row = cache.positions[blockIdx.x];
    if (row.x < 0) return;
    const int tokens = stores_keys ? 1 : tokens_of_block(cache, row.y, 16 / group);
    const DecodeTile tile = {row, group, tokens, split * SPLIT_KEYS + warp * TILE_KEYS};
    const int last_split = tile.last_position() / SPLIT_KEYS;
    if (tokens == 0 || split < cache.window_start(row.x) / SPLIT_KEYS || split > last_split) return;

    const int* const page_table = cache.page_tables + (size_t)row.y * cache.max_pages;
    const TilePages<HEAD_DIM> pages(cache, page_table, tile.start, tile.last_position());
    // A tile that has no key of this pass can be read at once.
    const bool is_settled = stores_keys && tile.start + TILE_KEYS <= row.x;
    if (is_settled) {
        pages.template copy<true>(memory.warps[warp].tile, 0);
        pages.prefetch(PAGE_SIZE * HEAD_DIM, PAGE_SIZE * HEAD_DIM);
    } else if (tile.has_keys()) {
        pages.prefetch(0, 2 * PAGE_SIZE * HEAD_DIM);
    }
    wait_for_previous_kernel();

    const int query_rows = tokens * group;
    const bool stores = stores_keys && split == last_split;
    for (int i = warp; i < query_rows + (stores ? 2 : 0); i += TILES_PER_SPLIT) {
        const bool is_query = i < query_rows;
        const int token = is_query ? i / group : 0;
        const int head =
            is_query ? blockIdx.y * group + i % group : cache.heads + (i - query_rows) * cache.kv_heads + blockIdx.y;
        rope_head<HEAD_DIM>(qkv, rope, cache, blockIdx.x + token, {row.x + token, row.y}, head, memory.queries[i % 16]);
    }
    __syncthreads();
    if (!is_settled && tile.has_keys()) pages.template copy<true>(memory.warps[warp].tile, 0);
    attend_to_split(memory, pages, tile, cache, partials);
}

KERNEL(128, 3)
decode_attention_64(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<64>(qkv, rope, cache, partials, stores_keys);
}
KERNEL(128, 3)
decode_attention_128(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<128>(qkv, rope, cache, partials, stores_keys);
}
KERNEL(128, 2)
decode_attention_256(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<256>(qkv, rope, cache, partials, stores_keys);
}
