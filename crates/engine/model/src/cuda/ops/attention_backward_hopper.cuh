// The kernels of `attention_backward.cu` with wgmma. Each of the two warpgroups has 64 resident rows, which stay in
// shared memory, and 64 rows are streamed past them at a time.
#pragma once

constexpr int STREAMED = 64;

// The resident operands are K and V in the dKV kernel, and Q and dO in the dQ kernel. The others are streamed.
template <int HEAD_DIM>
struct BackwardMemory {
    bf16 resident[2][PACKED_TILE_ROWS * HEAD_DIM];
    bf16 streamed[2][2][STREAMED * HEAD_DIM];
    float2 lse_delta[2][STREAMED];
    int2 positions[2][STREAMED];
};

// The two resident rows of a lane.
struct LaneRows {
    int index[2], position[2];
    float2 lse_delta[2];
};

// Sets the probabilities of the pairs that the causal mask or the window hides to 0.
template <bool DKV>
__device__ inline void mask_probs(float (&probs)[STREAMED / 8][4], const LaneRows& rows, const int2* positions,
                                  int begin, int streamed_rows, int window) {
#pragma unroll
    for (int i = 0; i < STREAMED / 2; i++) {
        const int other = i / 4 * 8 + threadIdx.x % 4 * 2 + i % 2, r = i / 2 % 2, index = begin + other;
        bool is_visible = DKV ? index >= rows.index[r] && index < streamed_rows : index <= rows.index[r];
        if (window) {
            const int distance = positions[other].x - rows.position[r];
            is_visible = is_visible && (DKV ? distance : -distance) < window;
        }
        if (!is_visible) probs[i / 4][i % 4] = 0.0f;
    }
}

// Starts copying ROWS rows of Q and dO, or of K and V. `row(i)` is the row in the batch.
template <int HEAD_DIM, int ROWS, bool QUERIES, class Row>
__device__ inline void copy_operands(bf16 (&dst)[2][ROWS * HEAD_DIM], const AttentionBackwardArgs& args, Row row) {
    const int head = blockIdx.x, key_head = head / (args.heads / args.kv_heads);
#pragma unroll
    for (int i = 0; i < 2; i++) {
        const bf16* const src =
            QUERIES ? (i == 0 ? args.q : args.d_out) + head * HEAD_DIM : args.kv + (i * args.kv_heads + key_head) * HEAD_DIM;
        const int stride = QUERIES ? i == 0 ? args.heads * HEAD_DIM : args.stride : 2 * args.kv_heads * HEAD_DIM;
        copy_to_tiles<ROWS, HEAD_DIM>(dst[i], [&](int r) { return src + (size_t)row(r) * stride; });
    }
}

template <int HEAD_DIM, bool DKV>
__device__ inline void attention_backward_wgmma(const AttentionBackwardArgs& args, const PackedTile tile,
                                                bf16* dk_or_dq, bf16* dv) {
    extern __shared__ __align__(1024) bf16 shared[];
    BackwardMemory<HEAD_DIM>& memory = *(BackwardMemory<HEAD_DIM>*)shared;
    const int streamed_rows = tile.len[0] + tile.len[1], last = tile.first + tile.count - 1;
    const float2* const lse_delta = args.lse_delta + blockIdx.x;
    const auto load_stage = [&](int begin) {
        // Clamp to the last row, whose repeated scores are masked.
        const auto row = [&](int i) { return tile.row(min(begin + i, streamed_rows - 1)); };
        const int stage = begin / STREAMED % 2;
        copy_operands<HEAD_DIM, STREAMED, DKV>(memory.streamed[stage], args, row);
        if (threadIdx.x >= STREAMED) return;
        if (DKV) cp_async<8>(&memory.lse_delta[stage][threadIdx.x], lse_delta + (size_t)row(threadIdx.x) * args.heads);
        if (args.window) cp_async<8>(&memory.positions[stage][threadIdx.x], args.positions + row(threadIdx.x));
    };
    const auto resident_row = [&](int i) { return min(tile.first + i, last); };
    copy_operands<HEAD_DIM, PACKED_TILE_ROWS, !DKV>(memory.resident, args, resident_row);
    load_stage(0);

    const int group_start = __shfl_sync(FULL_MASK, threadIdx.x / 128 * 64, 0);
    const int lane_start = threadIdx.x / 32 * 16 + threadIdx.x % 32 / 4;
    const int group_index = tile.index<DKV>(tile.first + group_start);
    LaneRows rows = {};
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const int row = resident_row(lane_start + 8 * r);
        rows.index[r] = tile.index<DKV>(row);
        if (args.window) rows.position[r] = args.positions[row].x;
        if (!DKV) rows.lse_delta[r] = lse_delta[(size_t)row * args.heads];
    }

    float out[DKV ? 2 : 1][HEAD_DIM / 8][4] = {};
    for (int begin = 0; begin < streamed_rows; begin += STREAMED) {
        cp_async_wait_all();
        publish_tiles();
        const int stage = begin / STREAMED % 2;
        const auto& streamed = memory.streamed[stage];
        float probs[STREAMED / 8][4] = {}, ds[STREAMED / 8][4] = {};
        const int offset = group_start * TILE_WIDTH;
        start_matmul_nt<HEAD_DIM / 64>(probs, memory.resident[0] + offset, streamed[0], PACKED_TILE_ROWS);
        start_matmul_nt<HEAD_DIM / 64>(ds, memory.resident[1] + offset, streamed[1], PACKED_TILE_ROWS);
        if (begin + STREAMED < streamed_rows) load_stage(begin + STREAMED);

        const auto lse_delta_of = [&](int i) {
            return DKV ? memory.lse_delta[stage][i / 4 * 8 + threadIdx.x % 4 * 2 + i % 2] : rows.lse_delta[i / 2 % 2];
        };
        finish_matmul<1>(probs);
#pragma unroll
        for (int i = 0; i < STREAMED / 2; i++) probs[i / 4][i % 4] = fast_exp2(probs[i / 4][i % 4] - lse_delta_of(i).x);
        const bool meets_edge = DKV ? begin < group_index + 64 || begin + STREAMED > streamed_rows
                                    : begin + STREAMED > group_index;
        if (meets_edge || args.window)
            mask_probs<DKV>(probs, rows, memory.positions[stage], begin, streamed_rows, args.window);
        finish_matmul(ds);
#pragma unroll
        for (int i = 0; i < STREAMED / 2; i++)
            ds[i / 4][i % 4] = probs[i / 4][i % 4] * (ds[i / 4][i % 4] - lse_delta_of(i).y);

        u32 operands[2][STREAMED / 16][4];
        to_operand(operands[0], ds);
        if (DKV) to_operand(operands[1], probs);
        start_matmul_nn(out[0], operands[0], streamed[0]);
        if (DKV) start_matmul_nn(out[DKV], operands[1], streamed[1]);
        finish_matmul(out[0]);
        if (DKV) finish_matmul(out[DKV]);
    }
    const int stored_rows[2] = {tile.first + lane_start, tile.first + lane_start + 8};
    store_gradient<HEAD_DIM>(dk_or_dq, out[0], args, tile, stored_rows, 0);
    if (DKV) store_gradient<HEAD_DIM>(dv, out[DKV], args, tile, stored_rows, 0);
}
