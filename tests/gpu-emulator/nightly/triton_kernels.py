"""Kernels for foreign_kernels.py. Each takes its inputs, then its output, and then its sizes."""

import triton
import triton.language as tl
from triton.language.extra import libdevice


@triton.jit
def matmul(
    a: tl.tensor,
    b: tl.tensor,
    c: tl.tensor,
    k: tl.tensor,
    TRANSPOSE_A: tl.constexpr,
    TRANSPOSE_B: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    """Multiplies [128, k] by [k, 128]."""
    rows = tl.program_id(0) * TILE + tl.arange(0, TILE)[:, None]
    columns = tl.program_id(1) * TILE + tl.arange(0, TILE)[None, :]
    total = tl.zeros((TILE, TILE), tl.float32)
    for start in range(0, k, TILE // 2):
        inner = start + tl.arange(0, TILE // 2)
        left = tl.load(a + (inner[None, :] * 128 + rows if TRANSPOSE_A else rows * k + inner[None, :]))
        right = tl.load(b + (columns * k + inner[:, None] if TRANSPOSE_B else inner[:, None] * 128 + columns))
        total = tl.dot(left, right, total)
    tl.store(c + rows * 128 + columns, total)


@triton.jit
def attention(q: tl.tensor, k: tl.tensor, v: tl.tensor, y: tl.tensor, length: tl.tensor) -> None:
    """Computes causal attention for one head of 128, with an online softmax."""
    rows = tl.program_id(0) * 64 + tl.arange(0, 64)[:, None]
    columns = tl.arange(0, 128)[None, :]
    queries = tl.load(q + rows * 128 + columns)
    row_max = tl.full((64,), -1e30, tl.float32)
    row_sum = tl.zeros((64,), tl.float32)
    output = tl.zeros((64, 128), tl.float32)

    for start in range(0, length, 32):
        keys = start + tl.arange(0, 32)
        offsets = keys[:, None] * 128 + columns
        scores = tl.dot(queries, tl.trans(tl.load(k + offsets))) * 0.125
        scores = tl.where(keys[None, :] <= rows, scores, -2e30)

        new_max = tl.maximum(row_max, tl.max(scores, 1))
        weights = tl.exp2(scores - new_max[:, None])
        rescale = tl.exp2(row_max - new_max)
        output = tl.dot(weights.to(tl.bfloat16), tl.load(v + offsets), output * rescale[:, None])
        row_sum = row_sum * rescale + tl.sum(weights, 1)
        row_max = new_max
    tl.store(y + rows * 128 + columns, output / row_sum[:, None])


@triton.jit
def bincount(x: tl.tensor, y: tl.tensor) -> None:
    bins = tl.load(x + tl.program_id(0) * 128 + tl.arange(0, 128))
    tl.atomic_add(y + bins, 1, sem="relaxed")


@triton.jit
def rowwise(x: tl.tensor, y: tl.tensor, OPERATION: tl.constexpr) -> None:
    offsets = tl.program_id(0) * 1024 + tl.arange(0, 1024)
    row = tl.load(x + offsets)
    if OPERATION == "softmax":
        weights = tl.exp(row - tl.max(row))
        result = weights / tl.sum(weights)
    elif OPERATION == "cumsum":
        result = tl.cumsum(row)
    elif OPERATION == "extremes":
        result = row + 3 * tl.max(row) - tl.min(row)
    elif OPERATION == "libdevice":
        square = row * row
        result = libdevice.expm1(row) + tl.log(tl.abs(row)) + libdevice.fast_log2f(square) + tl.div_rn(row, 3.0)
        result += libdevice.fast_dividef(row, 2 + square) + libdevice.rcp_rn(1 + square) + tl.rsqrt(1 + square)
    else:
        result = row.to(tl.float32)
    tl.store(y + offsets, result)
