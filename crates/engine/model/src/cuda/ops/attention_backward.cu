// The backward pass of flash attention over packed sequences. It is deterministic, because two kernels replace the
// atomics of FlashAttention-2. The dKV kernel keeps keys and values in registers and streams the queries through shared
// memory. The dQ kernel does the opposite. Both recompute the scores:
//
//     P = exp2(Q K^T - lse),  dP = dO V^T,  dS = P * (dP - delta),  delta = rowsum(dO * O)
//     dV = P^T dO,  dK = dS^T Q,  dQ = dS K
//
// Completions follow their shared prompt in the batch, so comparing indices within a tile's ranges gives the causal
// mask.
//
// Grid: (heads, tiles, chunks of a head), 256 threads.
#include "attention.cuh"
#include "packed_tile.cuh"
#include "warpgroup.cuh"

struct AttentionBackwardArgs {
    const bf16* q;            // [rows, heads, head_dim], scaled by `rope_head`
    const bf16* kv;           // [rows, 2 * kv_heads, head_dim]
    const bf16* d_out;        // [rows, stride]
    const float2* lse_delta;  // [rows, heads], from `attention_backward_preprocess`
    const int2* positions;    // [rows]: position and sequence
    int stride;
    int heads, kv_heads;
    int window;  // This is 0 without a sliding window.
};

// The number of streamed rows in one stage of the double buffer.
template <int HEAD_DIM>
constexpr int STAGE_ROWS = HEAD_DIM > 128 ? 16 : 32;

// The rows of a wider head don't fit in registers, and its stages don't fit in static shared memory.
template <int HEAD_DIM>
constexpr bool IS_RESIDENT = HEAD_DIM <= 256;

// Computes delta = rowsum(dO * O), and stores it next to the logsumexp. `out` and `d_out` are [rows, stride].
//
// Grid: (rows * heads / 4), 128 threads, with one warp per head.
KERNEL(128, 8)
attention_backward_preprocess(const float* lse, const bf16* out, const bf16* d_out, float2* lse_delta, int stride,
                              int heads, int head_dim, int rows) {
    const int lane = threadIdx.x % 32, index = blockIdx.x * 4 + threadIdx.x / 32;
    if (index >= rows * heads) return;
    const size_t start = (size_t)(index / heads) * stride + index % heads * head_dim;
    float sum = 0.0f;
    for (int i = 2 * lane; i < head_dim; i += 64) {
        const u32 x = *(const u32*)(out + start + i), y = *(const u32*)(d_out + start + i);
        sum += low_bf16(x) * low_bf16(y) + high_bf16(x) * high_bf16(y);
    }
    sum = warp_sum(sum);
    if (lane == 0) lse_delta[index] = {lse[index], sum};
}

// One stage of the double buffer. It holds Q and dO in the dKV kernel, and K and V in the dQ kernel.
template <int HEAD_DIM>
struct BackwardStage {
    bf16 rows[2][STAGE_ROWS<HEAD_DIM>][HEAD_DIM + 8];  // The padding avoids bank conflicts.
    float2 lse_delta[STAGE_ROWS<HEAD_DIM>];
    int2 positions[STAGE_ROWS<HEAD_DIM>];
};

// Loads this lane's two rows as MMA A fragments.
template <int HEAD_DIM>
__device__ inline void load_a_fragments(u32 (&dst)[HEAD_DIM / 16][4], const bf16* src, int stride,
                                        const int (&rows)[2]) {
#pragma unroll
    for (int i = 0; i < HEAD_DIM / 16; i++)
#pragma unroll
        for (int j = 0; j < 4; j++)
            dst[i][j] = *(const u32*)(src + (size_t)rows[j % 2] * stride + 16 * i + j / 2 * 8 + threadIdx.x % 4 * 2);
}

// Computes d [16, 16] += A B^T, where A is `resident` and B is 16 `rows` in shared memory.
template <int HEAD_DIM>
__device__ inline void matmul_nt(float (&d)[2][4], const u32 (&resident)[HEAD_DIM / 16][4],
                                 const bf16 (*rows)[HEAD_DIM + 8]) {
    const int lane = threadIdx.x % 32;
#pragma unroll
    for (int half = 0; half < 2; half++)
#pragma unroll
        for (int i = 0; i < HEAD_DIM / 32; i++) {
            u32 b[4];
            ldmatrix_x4<false>(b, &rows[8 * half + lane % 8][32 * i + lane / 8 * 8]);
            mma(d[half], resident[2 * i][0], resident[2 * i][1], resident[2 * i][2], resident[2 * i][3], b[0], b[1]);
            mma(d[half], resident[2 * i + 1][0], resident[2 * i + 1][1], resident[2 * i + 1][2], resident[2 * i + 1][3],
                b[2], b[3]);
        }
}

// The same for an A that isn't resident. The lane's two rows of it, `own`, are read again through the cache.
template <int HEAD_DIM>
__device__ inline void matmul_nt(float (&d)[2][4], const bf16* src, int stride, const int (&own)[2],
                                 const bf16 (*rows)[HEAD_DIM + 8]) {
    const int quad = threadIdx.x % 32 / 4, column = threadIdx.x % 4 * 8;
    const bf16 *const top = src + (size_t)own[0] * stride + column, *const bottom = src + (size_t)own[1] * stride + column;
#pragma unroll 4
    for (int i = 0; i < HEAD_DIM; i += 32) {
        const uint4 a_top = *(const uint4*)(top + i), a_bottom = *(const uint4*)(bottom + i);
#pragma unroll
        for (int half = 0; half < 2; half++) mma(d[half], a_top, a_bottom, *(const uint4*)&rows[8 * half + quad][column + i]);
    }
}

// Computes out += A B, where A is `weights` and B is 16 `rows` in shared memory, from dimension `first` on.
template <int HEAD_DIM>
__device__ inline void matmul_nn(float (&out)[HEAD_CHUNK<HEAD_DIM> / 8][4], const float (&weights)[2][4],
                                 const bf16 (*rows)[HEAD_DIM + 8], int first) {
    const int lane = threadIdx.x % 32;
    u32 a[4];
#pragma unroll
    for (int i = 0; i < 4; i++) a[i] = pack_bf16(weights[i / 2][i % 2 * 2], weights[i / 2][i % 2 * 2 + 1]);
#pragma unroll
    for (int j = 0; j < HEAD_CHUNK<HEAD_DIM> / 16; j++) {
        u32 b[4];
        ldmatrix_x4<true>(b, &rows[lane % 16][first + 16 * j + lane / 16 * 8]);
        mma(out[2 * j], a[0], a[1], a[2], a[3], b[0], b[1]);
        mma(out[2 * j + 1], a[0], a[1], a[2], a[3], b[2], b[3]);
    }
}

template <int HEAD_DIM>
__device__ inline void store_gradient(bf16* dst, const float (&out)[HEAD_CHUNK<HEAD_DIM> / 8][4],
                                      const AttentionBackwardArgs& args, const PackedTile& tile, const int (&rows)[2],
                                      int first) {
#pragma unroll
    for (int r = 0; r < 2; r++) {
        if (rows[r] >= tile.first + tile.count) continue;
        bf16* row = dst + ((size_t)rows[r] * args.heads + blockIdx.x) * HEAD_DIM + first + threadIdx.x % 4 * 2;
#pragma unroll
        for (int j = 0; j < HEAD_CHUNK<HEAD_DIM> / 8; j++) *(u32*)(row + 8 * j) = pack_bf16(out[j][2 * r], out[j][2 * r + 1]);
    }
}

// With DKV, `dk_or_dq` gets dK, and otherwise dQ. dK and dV are written per query head, and `rope_backward` sums them
// in f32.
template <int HEAD_DIM, bool DKV>
__device__ inline void attention_backward_mma(const AttentionBackwardArgs& args, const PackedTile* tiles, bf16* dk_or_dq,
                                          bf16* dv) {
    constexpr int STEP = STAGE_ROWS<HEAD_DIM>;
    BackwardStage<HEAD_DIM>* stages;
    if constexpr (IS_RESIDENT<HEAD_DIM>) {
        __shared__ __align__(16) BackwardStage<HEAD_DIM> static_stages[2];
        stages = static_stages;
    } else {
        extern __shared__ __align__(16) bf16 dynamic_stages[];
        stages = (BackwardStage<HEAD_DIM>*)dynamic_stages;
    }
    const int first_dim = HEAD_DIM > HEAD_CHUNK<HEAD_DIM> ? blockIdx.z * HEAD_CHUNK<HEAD_DIM> : 0;
    const PackedTile tile = tiles[blockIdx.y];
    const int lane = threadIdx.x % 32, quad = lane / 4, quad_lane = lane % 4, streamed_rows = tile.len[0] + tile.len[1];
    const int head = blockIdx.x, key_head = head / (args.heads / args.kv_heads);
    const bf16* const keys = args.kv + key_head * HEAD_DIM;
    const bf16* const operands[2][2] = {{args.q + head * HEAD_DIM, args.d_out + head * HEAD_DIM},
                                        {keys, keys + args.kv_heads * HEAD_DIM}};
    const int strides[2][2] = {{args.heads * HEAD_DIM, args.stride},
                               {2 * args.kv_heads * HEAD_DIM, 2 * args.kv_heads * HEAD_DIM}};
    const float2* const lse_delta = args.lse_delta + head;
    const auto load_stage = [&](int begin) {
        constexpr int VECTORS = HEAD_DIM / 8;  // A vector has 16 bytes.
        BackwardStage<HEAD_DIM>& dst = stages[begin / STEP % 2];
#pragma unroll
        for (int i = 0; i < STEP * VECTORS / 256; i++) {
            const int vector = threadIdx.x % VECTORS * 8, streamed_index = threadIdx.x / VECTORS + i * (256 / VECTORS);
            // Clamp to the last row, whose repeated scores are masked.
            const int row = tile.row(min(begin + streamed_index, streamed_rows - 1));
#pragma unroll
            for (int operand = 0; operand < 2; operand++)
                cp_async<16>(&dst.rows[operand][streamed_index][vector],
                             operands[!DKV][operand] + (size_t)row * strides[!DKV][operand] + vector);
        }
        if (DKV && threadIdx.x < STEP)
            cp_async<8>(&dst.lse_delta[threadIdx.x],
                        lse_delta + (size_t)tile.row(min(begin + (int)threadIdx.x, streamed_rows - 1)) * args.heads);
        if (args.window && threadIdx.x < STEP)
            cp_async<8>(&dst.positions[threadIdx.x],
                        args.positions + tile.row(min(begin + (int)threadIdx.x, streamed_rows - 1)));
    };
    load_stage(0);

    const int lane_row = tile.first + threadIdx.x / 32 * 16 + quad, last = tile.first + tile.count - 1;
    const int rows[2] = {lane_row, lane_row + 8}, clamped_rows[2] = {min(lane_row, last), min(lane_row + 8, last)};
    const int index[2] = {tile.index<DKV>(clamped_rows[0]), tile.index<DKV>(clamped_rows[1])};
    int position[2] = {};
    if (args.window)
#pragma unroll
        for (int r = 0; r < 2; r++) position[r] = args.positions[clamped_rows[r]].x;
    // The causal mask lets a warp skip the queries before `causal_edge`, or the keys after it. An idle warp skips all.
    const bool idle = (int)threadIdx.x / 32 * 16 >= tile.count;
    const int causal_edge = DKV    ? idle ? streamed_rows + STEP : __reduce_min_sync(FULL_MASK, index[0])
                            : idle ? -1
                                   : __reduce_max_sync(FULL_MASK, index[1]);
    u32 resident[2][HEAD_DIM / 16][4];
#pragma unroll
    for (int i = 0; i < 2; i++)
        if (IS_RESIDENT<HEAD_DIM>) load_a_fragments<HEAD_DIM>(resident[i], operands[DKV][i], strides[DKV][i], clamped_rows);
    float2 row_lse_delta[2] = {};
    if (!DKV)
#pragma unroll
        for (int r = 0; r < 2; r++) row_lse_delta[r] = lse_delta[(size_t)clamped_rows[r] * args.heads];
    float out[DKV ? 2 : 1][HEAD_CHUNK<HEAD_DIM> / 8][4] = {};

    for (int begin = 0; begin < streamed_rows; begin += STEP) {
        asm volatile("cp.async.wait_all;" ::: "memory");
        __syncthreads();
        if (begin + STEP < streamed_rows) load_stage(begin + STEP);
        const BackwardStage<HEAD_DIM>& stage = stages[begin / STEP % 2];
#pragma unroll 1
        for (int start = 0; start < STEP; start += 16) {
            const int first = begin + start;
            if (DKV ? first + 15 < causal_edge : first > causal_edge) continue;
            float scores[2][4] = {}, ds[2][4] = {};
            const auto multiply = [&](float (&d)[2][4], int i) {
                if constexpr (IS_RESIDENT<HEAD_DIM>)
                    matmul_nt<HEAD_DIM>(d, resident[i], &stage.rows[i][start]);
                else
                    matmul_nt<HEAD_DIM>(d, operands[DKV][i], strides[DKV][i], clamped_rows, &stage.rows[i][start]);
            };
            multiply(scores, 0);
            multiply(ds, 1);
#pragma unroll
            for (int i = 0; i < 8; i++) {
                const int other = start + i / 4 * 8 + 2 * quad_lane + i % 2, streamed_index = begin + other;
                // The dKV kernel derives the second row's index and position from the first row's, to save registers.
                // They are only wrong for rows that aren't stored.
                const int resident_index = DKV ? index[0] + i / 2 % 2 * 8 : index[i / 2 % 2];
                const float2 lse_delta = DKV ? stage.lse_delta[other] : row_lse_delta[i / 2 % 2];
                float &score = scores[i / 4][i % 4], &d = ds[i / 4][i % 4];
                bool is_visible = DKV ? streamed_index >= resident_index && streamed_index < streamed_rows
                                      : streamed_index <= resident_index;
                if (args.window) {
                    const int distance =
                        stage.positions[other].x - (DKV ? position[0] + i / 2 % 2 * 8 : position[i / 2 % 2]);
                    is_visible = is_visible && (DKV ? distance : -distance) < args.window;
                }
                score = is_visible ? fast_exp2(score - lse_delta.x) : 0.0f;
                d = score * (d - lse_delta.y);
            }
            matmul_nn<HEAD_DIM>(out[0], ds, &stage.rows[0][start], first_dim);
            if (DKV) matmul_nn<HEAD_DIM>(out[DKV], scores, &stage.rows[1][start], first_dim);
        }
    }
    store_gradient<HEAD_DIM>(dk_or_dq, out[0], args, tile, rows, first_dim);
    if (DKV) store_gradient<HEAD_DIM>(dv, out[DKV], args, tile, rows, first_dim);
}

#if HOPPER
#include "attention_backward_hopper.cuh"
#endif

template <int HEAD_DIM, bool DKV>
__device__ inline void attention_backward(const AttentionBackwardArgs& args, const PackedTile* tiles, bf16* dk_or_dq,
                                          bf16* dv) {
#if HOPPER
    // Wider heads leave wgmma too few registers.
    if constexpr (HEAD_DIM <= 128)
        attention_backward_wgmma<HEAD_DIM, DKV>(args, tiles[blockIdx.y], dk_or_dq, dv);
    else
#endif
        attention_backward_mma<HEAD_DIM, DKV>(args, tiles, dk_or_dq, dv);
}

KERNEL(256, 1)
attention_backward_dkv_64(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dk, bf16* dv) {
    attention_backward<64, true>(args, tiles, dk, dv);
}
KERNEL(256, 1)
attention_backward_dkv_128(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dk, bf16* dv) {
    attention_backward<128, true>(args, tiles, dk, dv);
}
KERNEL(256, 2)
attention_backward_dq_64(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dq) {
    attention_backward<64, false>(args, tiles, dq, nullptr);
}
KERNEL(256, 1)
attention_backward_dq_128(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dq) {
    attention_backward<128, false>(args, tiles, dq, nullptr);
}
KERNEL(256, 1)
attention_backward_dkv_256(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dk, bf16* dv) {
    attention_backward<256, true>(args, tiles, dk, dv);
}
KERNEL(256, 1)
attention_backward_dq_256(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dq) {
    attention_backward<256, false>(args, tiles, dq, nullptr);
}
KERNEL(256, 1)
attention_backward_dkv_512(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dk, bf16* dv) {
    attention_backward<512, true>(args, tiles, dk, dv);
}
KERNEL(256, 1)
attention_backward_dq_512(AttentionBackwardArgs args, const PackedTile* tiles, bf16* dq) {
    attention_backward<512, false>(args, tiles, dq, nullptr);
}
