// The attention of training, for heads of up to 128 dimensions: FlashAttention-2 over packed sequences. Unlike
// `flash_attention` it needs no pages, and doesn't keep the bits of decoding.
//
// A block has 128 queries of one head, 64 for each warpgroup. Keys and values stream past them 64 at a time, first those
// of the prompt, so a key's index in that stream is its position.
//
// Grid: (heads, tiles), 256 threads.
#include "attention.cuh"
#include "packed_tile.cuh"
#include "warpgroup.cuh"

struct PackedAttentionArgs {
    const bf16* q;   // [rows, heads, head_dim], scaled by `rope_head`
    const bf16* kv;  // [rows, 2 * kv_heads, head_dim]
    const PackedTile* tiles;
    bf16* out;   // [rows, stride]
    float* lse;  // [rows, heads]
    int stride, heads, kv_heads, window;
};

template <int HEAD_DIM>
struct ForwardMemory {
    bf16 queries[PACKED_TILE_ROWS * HEAD_DIM];
    bf16 keys_and_values[2][2][TILE_KEYS * HEAD_DIM];
};

// Turns scores into exp2(score - max_score), and rescales the output so far. Each lane sums only its own columns.
template <int N>
__device__ inline void online_softmax(float (&scores)[TILE_KEYS / 8][4], OnlineSoftmax (&softmax)[2],
                                      float (&out)[N][4]) {
#pragma unroll
    for (int r = 0; r < 2; r++) {
        float max_score = softmax[r].max_score;
#pragma unroll
        for (int i = 0; i < TILE_KEYS / 4; i++) max_score = fmaxf(max_score, scores[i / 2][2 * r + i % 2]);
        max_score = fmaxf(max_score, __shfl_xor_sync(FULL_MASK, max_score, 1));
        max_score = fmaxf(max_score, __shfl_xor_sync(FULL_MASK, max_score, 2));
        const float rescale = fast_exp2(softmax[r].max_score - max_score);
        softmax[r].max_score = max_score;
        softmax[r].sum *= rescale;
#pragma unroll
        for (int i = 0; i < TILE_KEYS / 4; i++) {
            float& score = scores[i / 2][2 * r + i % 2];
            score = fast_exp2(score - max_score);
            softmax[r].sum += score;
        }
#pragma unroll
        for (int i = 0; i < 2 * N; i++) out[i / 2][2 * r + i % 2] *= rescale;
    }
}

template <int HEAD_DIM>
__device__ inline void store_rows(const PackedAttentionArgs& args, const float (&out)[HEAD_DIM / 8][4],
                                  OnlineSoftmax (&softmax)[2]) {
    const PackedTile& tile = args.tiles[blockIdx.y];
#pragma unroll
    for (int r = 0; r < 2; r++) {
        softmax[r].sum += __shfl_xor_sync(FULL_MASK, softmax[r].sum, 1);
        softmax[r].sum += __shfl_xor_sync(FULL_MASK, softmax[r].sum, 2);
    }
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const int query = threadIdx.x / 32 * 16 + threadIdx.x % 32 / 4 + 8 * r;
        if (query >= tile.count) continue;
        const size_t row = tile.first + query;
        if (threadIdx.x % 4 == 0) args.lse[row * args.heads + blockIdx.x] = softmax[r].logsumexp();
        const float inverse_sum = 1.0f / softmax[r].sum;
        bf16* const dst = args.out + row * args.stride + blockIdx.x * HEAD_DIM + threadIdx.x % 4 * 2;
#pragma unroll
        for (int j = 0; j < HEAD_DIM / 8; j++)
            *(u32*)(dst + 8 * j) = pack_bf16(out[j][2 * r] * inverse_sum, out[j][2 * r + 1] * inverse_sum);
    }
}

template <int HEAD_DIM>
__device__ inline void packed_attention(const PackedAttentionArgs& args) {
    extern __shared__ __align__(1024) bf16 shared[];
    ForwardMemory<HEAD_DIM>& memory = *(ForwardMemory<HEAD_DIM>*)shared;
    const PackedTile tile = args.tiles[blockIdx.y];
    const int keys = tile.len[0] + tile.len[1], first_position = keys - tile.count;
    const int key_head = blockIdx.x / (args.heads / args.kv_heads), kv_stride = 2 * args.kv_heads * HEAD_DIM;
    const auto load_stage = [&](int begin) {
#pragma unroll
        for (int i = 0; i < 2; i++)
            copy_to_tiles<TILE_KEYS, HEAD_DIM>(memory.keys_and_values[begin / TILE_KEYS % 2][i], [&](int key) {
                return args.kv + (tile.row(min(begin + key, keys - 1)) * kv_stride + (i * args.kv_heads + key_head) * HEAD_DIM);
            });
    };
    copy_to_tiles<PACKED_TILE_ROWS, HEAD_DIM>(memory.queries, [&](int query) {
        return args.q + ((size_t)(tile.first + min(query, tile.count - 1)) * args.heads + blockIdx.x) * HEAD_DIM;
    });
    const int first_key = max(0, first_position + 1 - args.window) / TILE_KEYS * TILE_KEYS;
    load_stage(first_key);

    const int group_start = __shfl_sync(FULL_MASK, threadIdx.x / 128 * 64, 0);
    const int group_position = first_position + group_start;
    float out[HEAD_DIM / 8][4] = {};
    OnlineSoftmax softmax[2];
    for (int begin = first_key; begin < keys; begin += TILE_KEYS) {
        cp_async_wait_all();
        publish_tiles();
        if (begin + TILE_KEYS < keys) load_stage(begin + TILE_KEYS);
        if (group_start >= tile.count || begin >= group_position + 64) continue;

        const auto& stage = memory.keys_and_values[begin / TILE_KEYS % 2];
        float scores[TILE_KEYS / 8][4] = {};
        start_matmul_nt<HEAD_DIM / 64>(scores, memory.queries + group_start * TILE_WIDTH, stage[0], PACKED_TILE_ROWS);
        finish_matmul(scores);
        if (begin + TILE_KEYS > group_position || group_position + 64 - begin > args.window) {
            const int distance = group_position + threadIdx.x % 128 / 32 * 16 + threadIdx.x % 32 / 4 - begin - threadIdx.x % 4 * 2;
            // The distance to a future key is negative, so one unsigned comparison checks both masks.
#pragma unroll
            for (int i = 0; i < TILE_KEYS / 2; i++)
                if ((u32)(distance + i / 2 % 2 * 8 - i / 4 * 8 - i % 2) >= (u32)args.window)
                    scores[i / 4][i % 4] = 2.0f * MIN_SCORE;
        }
        online_softmax(scores, softmax, out);
        u32 probs[TILE_KEYS / 16][4];
        to_operand(probs, scores);
        start_matmul_nn(out, probs, stage[1]);
        finish_matmul(out);
    }
    store_rows<HEAD_DIM>(args, out, softmax);
}

KERNEL(256, 2)
packed_attention_64(PackedAttentionArgs args) { packed_attention<64>(args); }
KERNEL(256, HOPPER ? 2 : 1)
packed_attention_128(PackedAttentionArgs args) { packed_attention<128>(args); }
