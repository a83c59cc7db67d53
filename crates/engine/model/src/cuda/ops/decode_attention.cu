// Paged attention for decoding, with split-KV as in Flash-Decoding, so that many blocks share a long sequence. It
// writes a partial result for each split of 256 keys, and `merge_attention_splits` combines them.
//
// A block handles one token and one KV head. The query heads of that GQA group are the rows of the MMA, and each of the
// four warps takes one tile of 64 keys. RoPE is fused: every block rotates its own queries, and the block with the last
// split also stores the new key and value. Draft tokens need each other's keys, so with drafts `rope_and_cache` runs
// first and `stores_keys` is 0. A block then fills the MMA's idle rows with further tokens of its sequence, which share
// one read of the KV cache.
//
// A warp streams its keys and then its values through a ring of stages in shared memory. A stage has 64 dimensions of
// one page. On Hopper, the first stages are requested before the previous kernel has ended.
//
// The blocks for the parts of a wide head would race to store the new key, so they need a `stores_keys` of 0 too.
//
// Grid: (rows, kv_heads, splits * parts of a head), 128 threads.
#include "attention.cuh"
#include "hopper.cuh"
#include "rope.cuh"

constexpr int STAGE_DIMS = 64;
// Three blocks fit on an SM, which has 228 KB of shared memory on Hopper, and only 100 KB on GeForce cards.
constexpr int STAGES = HOPPER ? 8 : 3;

// When the ring is no longer needed, it holds the warp's output, 64 dimensions at a time.
union WarpMemory {
    bf16 stages[STAGES][PAGE_SIZE * STAGE_DIMS];
    float out[16][STAGE_DIMS + 8];  // The padding avoids bank conflicts.
};

template <int HEAD_DIM>
struct DecodeMemory {
    WarpMemory warps[TILES_PER_SPLIT];
    bf16 queries[16][HEAD_DIM];
    float2 softmax[TILES_PER_SPLIT][16];
};

// A warp's tile of keys and values, as a stream of pieces that each fill a stage. The keys come first, and the page
// changes fastest. Pages past the end repeat the last one, whose scores are masked.
template <int HEAD_DIM>
struct TileStream {
    static constexpr int KEY_PIECES = PAGES_PER_TILE * HEAD_DIM / STAGE_DIMS;
    static constexpr int VALUE_PIECES = PAGES_PER_TILE * OUTPUT_DIMS<HEAD_DIM> / STAGE_DIMS;
    const bf16* keys[PAGES_PER_TILE];
    WarpMemory& memory;

    __device__ TileStream(WarpMemory& memory, const KvCache& cache, const int* page_table, int start, int last_position)
        : memory(memory) {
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

    // A piece past the end is an empty group of copies, so that `wait_for` can always count the same.
    __device__ void request(int piece) const {
        constexpr int VECTORS_PER_KEY = STAGE_DIMS / 8;
        const bool is_keys = piece < KEY_PIECES;
        const int first = piece % KEY_PIECES / PAGES_PER_TILE * STAGE_DIMS + (is_keys ? 0 : first_output_dim<HEAD_DIM>());
#pragma unroll
        for (int i = 0; i < PAGE_SIZE * VECTORS_PER_KEY; i += 32) {
            if (piece >= KEY_PIECES + VALUE_PIECES) break;
            const int vector = i + threadIdx.x % 32;
            const int src = is_keys ? vector / VECTORS_PER_KEY * HEAD_DIM + first + vector % VECTORS_PER_KEY * 8
                                    : PAGE_SIZE * (HEAD_DIM + first) + 8 * vector;
            const int dst = is_keys ? swizzled_key_vector<STAGE_DIMS>(vector) : vector;
            cp_async_streaming(memory.stages[piece % STAGES] + 8 * dst, keys[piece % PAGES_PER_TILE] + src);
        }
        cp_async_commit();
    }

    __device__ void start() const {
#pragma unroll
        for (int piece = 0; piece < STAGES; piece++) request(piece);
    }

    // Pieces must be taken in order, and each must be released before the next.
    __device__ const bf16* wait_for(int piece) const {
        cp_async_wait<STAGES - 1>();
        __syncwarp();
        return memory.stages[piece % STAGES];
    }

    __device__ void release(int piece) const {
        __syncwarp();
        request(piece + STAGES);
    }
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

// Merges the tiles of a split, and writes the 64 dimensions from `first` on.
template <int HEAD_DIM>
__device__ inline void store_split(const DecodeMemory<HEAD_DIM>& tiles, int heads, int group, int tokens, int split,
                                   int first, const SplitPartials& partials) {
    constexpr int VECTORS = STAGE_DIMS / 4;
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

// Computes the softmax of the warp's tile.
template <int HEAD_DIM>
__device__ inline void score_tile(u32 (&probs)[PAGES_PER_TILE][4], float2 (&softmax)[2], const bf16* queries,
                                  const TileStream<HEAD_DIM>& stream, const DecodeTile& tile, int window) {
    const bf16* query_rows[2];
    int position[2];
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const int query = threadIdx.x % 32 / 4 + 8 * r, count = tile.tokens * tile.group;
        position[r] = query < count ? tile.row.x + query / tile.group : -1;
        query_rows[r] = queries + min(query, count - 1) * HEAD_DIM + threadIdx.x % 4 * 8;
    }

    float scores[PAGES_PER_TILE][2][4] = {};
#pragma unroll
    for (int chunk = 0; chunk < HEAD_DIM / STAGE_DIMS; chunk++) {
        uint4 fragments[STAGE_DIMS / 32][2];
#pragma unroll
        for (int i = 0; i < STAGE_DIMS / 16; i++)
            fragments[i / 2][i % 2] = *(const uint4*)(query_rows[i % 2] + chunk * STAGE_DIMS + i / 2 * 32);
#pragma unroll
        for (int page = 0; page < PAGES_PER_TILE; page++) {
            const int piece = chunk * PAGES_PER_TILE + page;
            const bf16* const keys = stream.wait_for(piece);
#pragma unroll
            for (int step = 0; step < STAGE_DIMS / 32; step++) qk_page<STAGE_DIMS>(scores[page], fragments[step], keys, step);
            stream.release(piece);
        }
    }
    masked_softmax_tile(probs, softmax, scores, position, tile.start, window);
}

// The stream has been started if the tile has keys.
template <int HEAD_DIM>
__device__ inline void attend_to_split(DecodeMemory<HEAD_DIM>& memory, const TileStream<HEAD_DIM>& stream,
                                       const DecodeTile& tile, const KvCache& cache, const SplitPartials& partials) {
    const int warp = threadIdx.x / 32, quad = threadIdx.x % 32 / 4, quad_lane = threadIdx.x % 4;
    float2 softmax[2] = {{MIN_SCORE, 0.0f}, {MIN_SCORE, 0.0f}};
    float out[OUTPUT_DIMS<HEAD_DIM> / STAGE_DIMS][STAGE_DIMS / 8][4] = {};
    if (tile.has_keys()) {
        u32 probs[PAGES_PER_TILE][4];
        score_tile(probs, softmax, memory.queries[0], stream, tile, cache.window);
#pragma unroll
        for (int i = 0; i < stream.VALUE_PIECES; i++) {
            accumulate_pv(out[i / PAGES_PER_TILE], probs[i % PAGES_PER_TILE], stream.wait_for(stream.KEY_PIECES + i));
            stream.release(stream.KEY_PIECES + i);
        }
    }

#pragma unroll
    for (int chunk = 0; chunk < OUTPUT_DIMS<HEAD_DIM> / STAGE_DIMS; chunk++) {
        if (chunk > 0) __syncthreads();
#pragma unroll
        for (int r = 0; r < 2; r++) {
            if (quad + 8 * r >= tile.tokens * tile.group) continue;
            if (quad_lane == 0) memory.softmax[warp][quad + 8 * r] = softmax[r];
            float* const dst = memory.warps[warp].out[quad + 8 * r] + 2 * quad_lane;
#pragma unroll
            for (int j = 0; j < STAGE_DIMS / 8; j++) *(float2*)(dst + 8 * j) = {out[chunk][j][2 * r], out[chunk][j][2 * r + 1]};
        }
        __syncthreads();
        store_split<HEAD_DIM>(memory, cache.heads, tile.group, tile.tokens, tile.start / SPLIT_KEYS,
                              first_output_dim<HEAD_DIM>() + chunk * STAGE_DIMS, partials);
    }
}

template <int HEAD_DIM>
__device__ inline void decode_attention(const float* qkv, const RopeArgs& rope, const KvCache& cache,
                                        const SplitPartials& partials, bool stores_keys) {
    extern __shared__ __align__(16) bf16 shared[];
    DecodeMemory<HEAD_DIM>& memory = *(DecodeMemory<HEAD_DIM>*)shared;
    let_next_kernel_start();
    const int warp = threadIdx.x / 32, split = blockIdx.z / OUTPUT_PARTS<HEAD_DIM>, group = cache.heads / cache.kv_heads;
    const int2 row = cache.positions[blockIdx.x];
    if (row.x < 0) return;
    const int tokens = stores_keys ? 1 : tokens_of_block(cache, row.y, 16 / group);
    const DecodeTile tile = {row, group, tokens, split * SPLIT_KEYS + warp * TILE_KEYS};
    const int last_split = tile.last_position() / SPLIT_KEYS;
    if (tokens == 0 || split < cache.window_start(row.x) / SPLIT_KEYS || split > last_split) return;

    const int* const page_table = cache.page_tables + (size_t)row.y * cache.max_pages;
    const TileStream<HEAD_DIM> stream(memory.warps[warp], cache, page_table, tile.start, tile.last_position());
    // A tile that has no key of this pass can be read at once.
    const bool is_settled = stores_keys && tile.start + TILE_KEYS <= row.x;
    if (is_settled) {
        stream.start();
        stream.prefetch(PAGE_SIZE * HEAD_DIM, PAGE_SIZE * HEAD_DIM);
    } else if (tile.has_keys()) {
        stream.prefetch(0, 2 * PAGE_SIZE * HEAD_DIM);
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
    if (!is_settled && tile.has_keys()) stream.start();
    attend_to_split(memory, stream, tile, cache, partials);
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
KERNEL(128, 2)
decode_attention_512(const float* qkv, RopeArgs rope, KvCache cache, SplitPartials partials, int stores_keys) {
    decode_attention<512>(qkv, rope, cache, partials, stores_keys);
}
