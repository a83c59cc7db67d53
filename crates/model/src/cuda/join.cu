#include "attention.cuh"

// Joins the splits of `attend`: x = sum_s 2^(largest_s - largest) mixed_s / sum_s 2^(largest_s - largest) sum_s, gated, for
// the next product; 0 for rows without a token. The width of a head is a multiple of 8.
//
// Bytes: 4 a row, column and split read; see write_operand.
KERNEL(256, 2) join(Parts parts, const int2* rows, Gate gate, Operand out) {
    const int width = gate.width;
    write_operand(out, [&](int row, int column, float (&x)[8]) {
        const int splits = (rows[row].x + SPLIT) / SPLIT;
        const size_t at = ((size_t)row * (out.inner / width) + column / width) * parts.splits;
        const float* mixed = parts.mixed + at * width + column % width;
        Softmax softmax;
#pragma unroll
        for (int i = 0; i < 8; i++) x[i] = 0.0f;
#pragma unroll 4
        for (int s = max(0, rows[row].x + 1 - parts.window) / SPLIT; s < splits; s++) {
            const float4 left = *(const float4*)(mixed + (size_t)s * width);
            const float4 right = *(const float4*)(mixed + (size_t)s * width + 4);
            const float values[8] = {left.x, left.y, left.z, left.w, right.x, right.y, right.z, right.w};
            const float2 factors = softmax.add(parts.weights[at + s]);
#pragma unroll
            for (int i = 0; i < 8; i++) x[i] = join(x[i], factors.x, values[i], factors.y);
        }
        const float share = splits > 0 ? 1.0f / softmax.sum : 0.0f;
#pragma unroll
        for (int i = 0; i < 8; i++) x[i] *= share;
        if (splits > 0) gate.apply(row, column, x);
    });
}
