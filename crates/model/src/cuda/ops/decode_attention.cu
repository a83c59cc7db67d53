// Paged attention for decoding, with split-KV as in Flash-Decoding, so that many blocks share a long sequence. It
// writes a partial result for each split of 256 keys, and `merge_attention_splits` combines them.
//
// A block handles one token and one KV head. The query heads of that GQA group are the rows of the MMA, and each of the
// four warps takes one tile of 64 keys. RoPE is fused: every block rotates its own queries, and the block with the last
// split also stores the new key and value. Draft tokens need each other's keys, so with drafts `rope_and_cache` runs
// first and `stores_keys` is 0. A block then fills the MMA's idle rows with further tokens of its sequence, which share
// one read of the KV cache.
//
// Grid: (rows, kv_heads, any), 128 threads. The blocks along z take the splits in turn.
#include "attention.cuh"
#include "rope.cuh"

template <int HEAD_DIM>
struct TileOutputs {
    float values[TILES_PER_SPLIT][16][HEAD_CHUNK<HEAD_DIM> + 8];  // The padding avoids bank conflicts.
    float2 softmax[TILES_PER_SPLIT][16];
};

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
__device__ inline void store_split(const TileOutputs<HEAD_DIM>& tiles, int heads, int group, int tokens, int split,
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
            const float4 v = *(const float4*)&tiles.values[tile][query][column];
            out = {__fmaf_rn(factors[tile], v.x, out.x), __fmaf_rn(factors[tile], v.y, out.y),
                   __fmaf_rn(factors[tile], v.z, out.z), __fmaf_rn(factors[tile], v.w, out.w)};
        }
        const size_t row = blockIdx.x + query / group;
        const size_t index = (row * heads + blockIdx.y * group + query % group) * partials.splits + split;
        *(float4*)(partials.out + index * HEAD_DIM + first + column) = out;
        if (first + column == 0) partials.softmax[index] = softmax;
    }
}

template <int HEAD_DIM>
__device__ inline void decode_attention(const float* qkv, const RopeArgs& rope, const KvCache& cache,
                                        const SplitPartials& partials, bool stores_keys) {
    __shared__ __align__(16) bf16 queries[16][HEAD_DIM];
    __shared__ __align__(16) TileOutputs<HEAD_DIM> tiles;
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, quad = lane / 4, quad_lane = lane % 4;
    const int2 row = cache.positions[blockIdx.x];  // x is the position, and y is the sequence.
    if (row.x < 0) return;
    const int group = cache.heads / cache.kv_heads;
    const int tokens = stores_keys ? 1 : tokens_of_block(cache, row.y, 16 / group);
    if (tokens == 0) return;
    const int query_rows = tokens * group, last_position = row.x + tokens - 1;
    const int* page_table = cache.page_tables + (size_t)row.y * cache.max_pages;

    const int first_split = cache.window_start(row.x) / SPLIT_KEYS + blockIdx.z,
              last_split = last_position / SPLIT_KEYS;
    if (first_split > last_split) return;
    const bool stores = stores_keys && (last_split - first_split) % gridDim.z == 0;
    for (int i = warp; i < query_rows + (stores ? 2 : 0); i += TILES_PER_SPLIT) {
        const bool is_query = i < query_rows;
        const int token = is_query ? i / group : 0;
        const int head =
            is_query ? blockIdx.y * group + i % group : cache.heads + (i - query_rows) * cache.kv_heads + blockIdx.y;
        rope_head<HEAD_DIM>(qkv, rope, cache, blockIdx.x + token, {row.x + token, row.y}, head, queries[i % 16]);
    }
    __syncthreads();

    uint4 q[2][HEAD_DIM / 32] = {};
    int position[2] = {-1, -1};
#pragma unroll
    for (int r = 0; r < 2; r++) {
        if (quad + 8 * r >= query_rows) continue;
        position[r] = row.x + (quad + 8 * r) / group;
#pragma unroll
        for (int i = 0; i < HEAD_DIM / 32; i++) q[r][i] = *(const uint4*)&queries[quad + 8 * r][32 * i + 8 * quad_lane];
    }

    for (int split = first_split; split <= last_split; split += gridDim.z) {
        const int start = split * SPLIT_KEYS + warp * TILE_KEYS;
        float2 softmax[2] = {{MIN_SCORE, 0.0f}, {MIN_SCORE, 0.0f}};
        int pages[PAGES_PER_TILE];
        u32 probs[PAGES_PER_TILE][4];
        float out[HEAD_CHUNK<HEAD_DIM> / 8][4] = {};
        const auto accumulate_chunk = [&](int first) {
#pragma unroll
            for (int i = 0; i < PAGES_PER_TILE; i++)
                accumulate_pv(out, probs[i],
                              page_keys(cache, pages[i], blockIdx.y, HEAD_DIM) + PAGE_SIZE * (HEAD_DIM + first));
        };
        if (start <= last_position) {
            // Clamp to the last page and mask its scores, so that the loads need no branch.
#pragma unroll
            for (int i = 0; i < PAGES_PER_TILE; i++)
                pages[i] = page_table[min(start / PAGE_SIZE + i, last_position / PAGE_SIZE)];
            float scores[PAGES_PER_TILE][2][4] = {};
#pragma unroll
            for (int i = 0; i < PAGES_PER_TILE; i++)
                qk_page<HEAD_DIM>(scores[i], q, page_keys(cache, pages[i], blockIdx.y, HEAD_DIM));
            masked_softmax_tile(probs, softmax, scores, position, start, cache.window);
            accumulate_chunk(0);
        }
#pragma unroll
        for (int first = 0; first < HEAD_DIM; first += HEAD_CHUNK<HEAD_DIM>) {
            if (first > 0) {
#pragma unroll
                for (int i = 0; i < HEAD_CHUNK<HEAD_DIM> / 2; i++) out[i / 4][i % 4] = 0.0f;
                if (start <= last_position) accumulate_chunk(first);
            }
#pragma unroll
            for (int r = 0; r < 2; r++) {
                if (quad_lane == 0) tiles.softmax[warp][quad + 8 * r] = softmax[r];
#pragma unroll
                for (int j = 0; j < HEAD_CHUNK<HEAD_DIM> / 8; j++)
                    *(float2*)&tiles.values[warp][quad + 8 * r][8 * j + 2 * quad_lane] = {out[j][2 * r],
                                                                                          out[j][2 * r + 1]};
            }
            __syncthreads();
            store_split<HEAD_DIM>(tiles, cache.heads, group, tokens, split, first, partials);
            __syncthreads();
        }
    }
}

KERNEL(128, 3)
decode_attention_64(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<64>(qkv, rope, cache, partials, stores_keys);
}
KERNEL(128, 2)
decode_attention_128(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<128>(qkv, rope, cache, partials, stores_keys);
}
KERNEL(128, 2)
decode_attention_256(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<256>(qkv, rope, cache, partials, stores_keys);
}
