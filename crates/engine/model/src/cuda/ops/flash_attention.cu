// Flash attention over the paged KV cache, for prefill and training. It has the arithmetic of `decode_attention`, but
// many tokens share each key that is loaded, and the splits are merged in registers.
//
// A block handles one KV head and a tile of consecutive tokens, whose GQA groups fill up to 128 query rows, 16 per
// warp. Keys and values stream through a double buffer in shared memory with cp.async. A stage holds either 64 keys, or
// a quarter of the dimensions of 256 values.
//
// `out` is [rows, stride]. `lse` [rows, heads] gets the logsumexp for the backward pass, unless it is null.
//
// Grid: (kv_heads, tiles, parts of a head), 256 threads.
#include "attention.cuh"

constexpr int QUARTERS = 4;

struct FlashAttentionArgs {
    const bf16* q;      // [rows, heads, head_dim], from `rope_and_cache`
    const int2* tiles;  // x is a tile's first row, and y is its number of rows.
    bf16* out;
    float* lse;
    int stride;
};

struct PagedSequence {
    const KvCache& cache;
    const int* page_table;
    int last_position;
};

// Starts copying VECTORS * 16 bytes of each page to shared memory, from element `first` of the page on. Pages past the
// end repeat the last one, because masked values are multiplied by 0 and must not be NaN.
template <int HEAD_DIM, int VECTORS, bool KEYS>
__device__ inline void copy_pages(bf16* stage, const PagedSequence& sequence, int start, int first, int pages) {
    constexpr int VECTORS_PER_KEY = HEAD_CHUNK<HEAD_DIM> / 8;
#pragma unroll
    for (int i = 0; i < TILE_KEYS * VECTORS_PER_KEY / 256; i++) {
        const int vector = threadIdx.x + 256 * i, page = vector / VECTORS, in_page = vector % VECTORS;
        if (page >= pages) break;
        const int id = sequence.page_table[min(start + page * PAGE_SIZE, sequence.last_position) / PAGE_SIZE];
        const int offset = KEYS ? in_page / VECTORS_PER_KEY * HEAD_DIM + in_page % VECTORS_PER_KEY * 8 : in_page * 8;
        const bf16* const src = page_keys(sequence.cache, id, blockIdx.x, HEAD_DIM) + first + offset;
        const int dst = KEYS ? swizzled_key_vector<HEAD_CHUNK<HEAD_DIM>>(vector) : vector;
        asm volatile("cp.async.cg.shared.global [%0], [%1], 16;" ::"r"((u32)__cvta_generic_to_shared(stage + 8 * dst)),
                     "l"(src)
                     : "memory");
    }
}

template <int HEAD_DIM>
__device__ inline void copy_keys(bf16* stage, const PagedSequence& sequence, int start, int chunk) {
    copy_pages<HEAD_DIM, PAGE_SIZE * HEAD_CHUNK<HEAD_DIM> / 8, true>(stage, sequence, start,
                                                                     chunk * HEAD_CHUNK<HEAD_DIM>, PAGES_PER_TILE);
}

template <int HEAD_DIM>
__device__ inline void copy_values(bf16* stage, const PagedSequence& sequence, int start, int quarter, int key_tiles) {
    constexpr int VALUES = PAGE_SIZE * HEAD_CHUNK<HEAD_DIM> / QUARTERS;
    const int first = PAGE_SIZE * (HEAD_DIM + first_output_dim<HEAD_DIM>()) + quarter * VALUES;
    copy_pages<HEAD_DIM, VALUES / 8, false>(stage, sequence, start, first, key_tiles * PAGES_PER_TILE);
}

// Accumulates Q K^T for 64 keys in shared memory and one chunk of the head. Queries are loaded again for every tile of
// keys, because they don't fit in registers next to the output.
template <int HEAD_DIM>
__device__ inline void qk_tile(float (&scores)[PAGES_PER_TILE][2][4], const bf16* queries, const u32 (&q_offsets)[2],
                               int chunk, const bf16* keys) {
    constexpr int WIDTH = HEAD_CHUNK<HEAD_DIM>;
#pragma unroll
    for (int step = 0; step < WIDTH / 32; step++) {
        const bf16* const src = queries + chunk * WIDTH + 32 * step;
        const uint4 rows[2] = {*(const uint4*)(src + q_offsets[0]), *(const uint4*)(src + q_offsets[1])};
#pragma unroll
        for (int page = 0; page < PAGES_PER_TILE; page++)
            qk_page<WIDTH>(scores[page], rows, keys + page * PAGE_SIZE * WIDTH, step);
    }
}

// Computes P V over one split, for a quarter of a chunk's dimensions. The warp attends to the first `visible` keys.
template <int HEAD_DIM>
__device__ inline void pv_split(float (&out)[HEAD_CHUNK<HEAD_DIM> / 8 / QUARTERS][4],
                                const u32 (&probs)[TILES_PER_SPLIT][PAGES_PER_TILE][4],
                                const float (&factors)[2][TILES_PER_SPLIT], const bf16* values, int visible) {
    constexpr int FRAGMENTS = HEAD_CHUNK<HEAD_DIM> / 8 / QUARTERS;  // A fragment has 8 dimensions.
#pragma unroll
    for (int key_tile = 0; key_tile < TILES_PER_SPLIT; key_tile++) {
        if (key_tile * TILE_KEYS >= visible) continue;
        float tile_out[FRAGMENTS][4] = {};
#pragma unroll
        for (int i = 0; i < PAGES_PER_TILE; i++)
            accumulate_pv(tile_out, probs[key_tile][i],
                          values + (key_tile * PAGES_PER_TILE + i) * 8 * FRAGMENTS * PAGE_SIZE);
#pragma unroll
        for (int i = 0; i < 4 * FRAGMENTS; i++)
            out[i / 4][i % 4] = __fmaf_rn(factors[i / 2 % 2][key_tile], tile_out[i / 4][i % 4], out[i / 4][i % 4]);
    }
}

// The token within the tile, and the head, of one query row.
struct QueryRow {
    int token, head;

    // r selects the lane's MMA row, `quad + 8 * r`.
    __device__ QueryRow(const KvCache& cache, int r) {
        const int group = cache.heads / cache.kv_heads, query = threadIdx.x / 32 * 16 + 8 * r + threadIdx.x % 32 / 4;
        token = query / group;
        head = blockIdx.x * group + query % group;
    }
};

// Finds the offsets and positions of the lane's two queries. Position -1 masks all scores of an unused row.
template <int HEAD_DIM>
__device__ inline void find_queries(u32 (&q_offsets)[2], int (&position)[2], const FlashAttentionArgs& args,
                                    const KvCache& cache, int2 tile, int last) {
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const QueryRow query(cache, r);
        position[r] = query.token < tile.y ? last - (tile.y - 1 - query.token) : -1;
        const size_t row = tile.x + min(query.token, tile.y - 1);
        q_offsets[r] = (row * cache.heads + query.head) * HEAD_DIM + threadIdx.x % 4 * 8;
    }
}

template <int HEAD_DIM>
__device__ inline void store_output(const FlashAttentionArgs& args, const KvCache& cache,
                                    const float (&out)[OUTPUT_DIMS<HEAD_DIM> / 8][4], const OnlineSoftmax (&softmax)[2]) {
    const int first_dim = first_output_dim<HEAD_DIM>() + 2 * (threadIdx.x % 4);
    const int2 tile = args.tiles[blockIdx.y];
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const QueryRow query(cache, r);
        if (query.token >= tile.y) continue;
        const size_t row = tile.x + query.token;
        if (args.lse && first_dim == 0) args.lse[row * cache.heads + query.head] = softmax[r].logsumexp();
        const float inverse_sum = 1.0f / softmax[r].sum;
        bf16* const dst = args.out + row * args.stride + query.head * HEAD_DIM + first_dim;
#pragma unroll
        for (int j = 0; j < OUTPUT_DIMS<HEAD_DIM> / 8; j++)
            *(u32*)(dst + 8 * j) = pack_bf16(out[j][2 * r] * inverse_sum, out[j][2 * r + 1] * inverse_sum);
    }
}

template <int HEAD_DIM>
__device__ inline void flash_attention(const FlashAttentionArgs& args, const KvCache& cache) {
    constexpr int CHUNKS = HEAD_DIM / HEAD_CHUNK<HEAD_DIM>, FRAGMENTS = HEAD_CHUNK<HEAD_DIM> / 8 / QUARTERS;
    constexpr int VALUE_STAGES = QUARTERS * OUTPUT_DIMS<HEAD_DIM> / HEAD_CHUNK<HEAD_DIM>;
    __shared__ __align__(16) bf16 stages[2][TILE_KEYS * HEAD_CHUNK<HEAD_DIM>];
    const int2 tile = args.tiles[blockIdx.y], last = cache.positions[tile.x + tile.y - 1];
    const PagedSequence sequence = {cache, cache.page_tables + (size_t)last.y * cache.max_pages, last.x};
    // Splits before the sliding window of the tile's first token are skipped.
    const int first_key = cache.window_start(last.x + 1 - tile.y) / SPLIT_KEYS * SPLIT_KEYS;
    copy_keys<HEAD_DIM>(stages[0], sequence, first_key, 0);
    u32 q_offsets[2];
    int position[2];
    find_queries<HEAD_DIM>(q_offsets, position, args, cache, tile, last.x);
    // The causal mask hides all later keys from this whole warp.
    const int visible = __reduce_max_sync(FULL_MASK, max(position[0], position[1])) + 1;

    float out[OUTPUT_DIMS<HEAD_DIM> / 8][4] = {};
    OnlineSoftmax softmax[2];
    int free_stage = 0;
    // Waits for the stage in flight and returns it. The other buffer is then free for the next copy.
    const auto wait_for_stage = [&] {
        asm volatile("cp.async.wait_all;" ::: "memory");
        __syncthreads();
        free_stage ^= 1;
        return stages[free_stage ^ 1];
    };
    for (int start = first_key; start <= last.x; start += SPLIT_KEYS) {
        const int key_tiles = min(TILES_PER_SPLIT, (last.x - start) / TILE_KEYS + 1);
        u32 probs[TILES_PER_SPLIT][PAGES_PER_TILE][4] = {};
        float2 tile_softmax[2][TILES_PER_SPLIT];
#pragma unroll
        for (int key_tile = 0; key_tile < TILES_PER_SPLIT; key_tile++) {
            float2 row_softmax[2] = {{MIN_SCORE, 0.0f}, {MIN_SCORE, 0.0f}};
            const int first = start + key_tile * TILE_KEYS;
            if (key_tile < key_tiles) {
                float scores[PAGES_PER_TILE][2][4] = {};
#pragma unroll
                for (int chunk = 0; chunk < CHUNKS; chunk++) {
                    const bf16* const keys = wait_for_stage();
                    if (chunk + 1 < CHUNKS)
                        copy_keys<HEAD_DIM>(stages[free_stage], sequence, first, chunk + 1);
                    else if (key_tile + 1 < key_tiles)
                        copy_keys<HEAD_DIM>(stages[free_stage], sequence, first + TILE_KEYS, 0);
                    else
                        copy_values<HEAD_DIM>(stages[free_stage], sequence, start, 0, key_tiles);
                    if (first < visible) qk_tile<HEAD_DIM>(scores, args.q, q_offsets, chunk, keys);
                }
                if (first < visible)
                    masked_softmax_tile(probs[key_tile], row_softmax, scores, position, first, cache.window);
            }
            tile_softmax[0][key_tile] = row_softmax[0];
            tile_softmax[1][key_tile] = row_softmax[1];
        }
        float factors[2][TILES_PER_SPLIT];
        float2 rescale[2];
#pragma unroll
        for (int r = 0; r < 2; r++) rescale[r] = softmax[r].add(merge_tiles(tile_softmax[r], factors[r]));
#pragma unroll
        for (int quarter = 0; quarter < VALUE_STAGES; quarter++) {
            const bf16* const values = wait_for_stage();
            if (quarter + 1 < VALUE_STAGES)
                copy_values<HEAD_DIM>(stages[free_stage], sequence, start, quarter + 1, key_tiles);
            else if (start + SPLIT_KEYS <= last.x)
                copy_keys<HEAD_DIM>(stages[free_stage], sequence, start + SPLIT_KEYS, 0);
            float split[FRAGMENTS][4] = {};
            pv_split<HEAD_DIM>(split, probs, factors, values, visible - start);
#pragma unroll
            for (int i = 0; i < 4 * FRAGMENTS; i++) {
                float& sum = out[quarter * FRAGMENTS + i / 4][i % 4];
                sum = rescale_and_add(sum, rescale[i / 2 % 2].x, split[i / 4][i % 4], rescale[i / 2 % 2].y);
            }
        }
    }
    store_output<HEAD_DIM>(args, cache, out, softmax);
}

KERNEL(256, 1)
flash_attention_64(FlashAttentionArgs args, KvCache cache) { flash_attention<64>(args, cache); }
KERNEL(256, 1)
flash_attention_128(FlashAttentionArgs args, KvCache cache) { flash_attention<128>(args, cache); }
KERNEL(256, 1)
flash_attention_256(FlashAttentionArgs args, KvCache cache) { flash_attention<256>(args, cache); }
KERNEL(256, 1)
flash_attention_512(FlashAttentionArgs args, KvCache cache) { flash_attention<512>(args, cache); }
