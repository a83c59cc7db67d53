#!/usr/bin/env python3
"""Compares Tina's attention and vocabulary kernels with NumPy at the paper's size.

    real_size.py libtina_gpu_emulator.so PTX_FOLDER

The sequence has 4,096 positions, and its pages lie 40 GB after the start of the KV cache, where a 32-bit offset would
have overflowed. Only some tiles are computed, because the emulator is slow.
"""

import struct
import sys

import numpy as np
from cuda_driver import Gpu, from_bf16, read_ptx, relative_error, to_bf16

POSITIONS = 4096
PROMPT = 200
HEADS = 12
KV_HEADS = 2
HEAD_DIM = 128
VOCAB = 151_936
GROUP = HEADS // KV_HEADS
HIDDEN = HEADS * HEAD_DIM
PAGE_TOKENS = 16
PAGES = POSITIONS // PAGE_TOKENS
SPLITS = POSITIONS // 256
TILE = 128
NO_WINDOW = 2**31 - 1
TEMPERATURE = 0.7
BF16_TOLERANCE = 4e-3

rng = np.random.default_rng(2)


def check(name: str, found: np.ndarray, expected: np.ndarray, tolerance: float) -> None:
    error = relative_error(found, expected)
    print(f"{name}: relative error {error:.1e}", flush=True)
    if not error <= tolerance:
        sys.exit(f"{name} is wrong: the tolerance is {tolerance}")


def rope(x: np.ndarray, angles: np.ndarray) -> np.ndarray:
    first, second = np.split(x, 2, axis=-1)
    cos = np.cos(angles)
    sin = np.sin(angles)
    return np.concatenate([first * cos - second * sin, second * cos + first * sin], axis=-1)


class Attention:
    """One sequence, in NumPy and in the GPU's KV cache. Scores are exponents of 2, as in the kernels."""

    def __init__(self, gpu: Gpu) -> None:
        self.gpu = gpu
        qkv = rng.normal(size=(POSITIONS, HEADS + 2 * KV_HEADS, HEAD_DIM)).astype(np.float32)
        q, k, v = np.split(qkv, [HEADS, HEADS + KV_HEADS], axis=1)
        angles = np.arange(POSITIONS)[:, None, None] * 10000.0 ** (-np.arange(0, HEAD_DIM, 2) / HEAD_DIM)
        self.q = from_bf16(to_bf16(rope(q, angles) / np.log(2) / np.sqrt(HEAD_DIM)))
        self.k = from_bf16(to_bf16(rope(k, angles)))
        self.v = from_bf16(to_bf16(v))

        page_bytes = 4 * KV_HEADS * PAGE_TOKENS * HEAD_DIM
        first_page = 40 * 10**9 // page_bytes
        self.pages = gpu.upload(np.zeros(PAGES * page_bytes, np.uint8)) - first_page * page_bytes
        self.page_table = gpu.upload(first_page + rng.permutation(PAGES), np.int32)
        self.rows = gpu.upload([[position, 0] for position in range(POSITIONS)], np.int32)
        self.cos_sin = gpu.upload(np.stack([np.cos(angles), np.sin(angles)], axis=-1), np.float32)

        self.last_qkv = qkv[-1]
        self.device_q = gpu.allocate(2 * q.size)
        self.device_kv = gpu.allocate(2 * (k.size + v.size))
        blocks = POSITIONS * (HEADS + 2 * KV_HEADS) // 4
        rope_arguments = self.rope_struct(saved_kv=self.device_kv)
        gpu.launch(
            "rope_and_cache_128",
            [blocks],
            128,
            [gpu.upload(qkv), rope_arguments, self.device_q, self.cache_struct(self.rows)],
        )

    def cache_struct(self, rows: int) -> bytes:
        page_stride = 2 * KV_HEADS * PAGE_TOKENS * HEAD_DIM
        return struct.pack("3Q5i4x", self.pages, self.page_table, rows, PAGES, HEADS, KV_HEADS, NO_WINDOW, page_stride)

    def rope_struct(self, saved_kv: int) -> bytes:
        return struct.pack("6Qf2i12x", 0, 0, 0, self.cos_sin, self.cos_sin, saved_kv, 1e-6, POSITIONS, HEAD_DIM // 2)

    def check_prefill(self) -> np.ndarray:
        """Checks the last tile, and returns the bits of its last row."""
        count = TILE // GROUP
        first = POSITIONS - count
        is_visible = np.arange(POSITIONS) <= np.arange(first, POSITIONS)[:, None]
        weights = is_visible * 2 ** np.einsum("qhd,khd->hqk", self.q[first:], self.k.repeat(GROUP, axis=1))
        weights /= weights.sum(axis=2, keepdims=True)
        expected = np.einsum("hqk,khd->qhd", weights, self.v.repeat(GROUP, axis=1))

        output = self.gpu.allocate(2 * POSITIONS * HIDDEN)
        tiles = self.gpu.upload([first, count], np.int32)
        arguments = struct.pack("4Qi", self.device_q, tiles, output, 0, HIDDEN)
        self.gpu.launch("flash_attention_128", [KV_HEADS], 256, [arguments, self.cache_struct(self.rows)])
        found = self.gpu.download(output + 2 * first * HIDDEN, expected.shape, np.uint16)
        check("prefill", from_bf16(found), expected, BF16_TOLERANCE)
        return found[-1]

    def check_decoding(self, prefilled: np.ndarray) -> None:
        gpu = self.gpu
        row = gpu.upload([POSITIONS - 1, 0], np.int32)
        partials = struct.pack(
            "2Q2i", gpu.allocate(4 * SPLITS * HIDDEN), gpu.allocate(8 * SPLITS * HEADS), SPLITS, NO_WINDOW
        )
        qkv = gpu.upload(self.last_qkv)
        gpu.launch(
            "decode_attention_128",
            [1, KV_HEADS, SPLITS],
            128,
            [qkv, self.rope_struct(saved_kv=0), self.cache_struct(row), partials, 1],
            shared_bytes=2 * (4 * 3 * 16 * 64 + 16 * HEAD_DIM) + 512,
        )

        output = gpu.allocate(2 * HIDDEN)
        no_gate = struct.pack("Q2i", 0, 0, HEAD_DIM)
        linear_input = struct.pack("4Q3i", output, 0, 0, 0, 1, HIDDEN, 0)
        gpu.launch("merge_attention_splits", [HIDDEN // 256], 256, [partials, row, no_gate, linear_input])
        check("decoding against prefill", gpu.download(output, prefilled.shape, np.uint16), prefilled, 0)

    def check_backward(self) -> None:
        """Checks the first head's longest tiles, which have the first keys and the last queries."""
        gpu = self.gpu
        q, k, v = (x[:, 0] for x in (self.q, self.k, self.v))
        d_outputs = to_bf16(rng.normal(size=self.q.shape))
        d_output = from_bf16(d_outputs[:, 0])
        weights = np.tril(2 ** (q @ k.T))
        sums = weights.sum(axis=1, keepdims=True)
        weights /= sums
        delta = (weights @ v * d_output).sum(axis=1, keepdims=True)
        d_scores = weights * (d_output @ v.T - delta)

        statistics = gpu.upload(np.stack([np.log2(sums), delta], axis=-1).repeat(HEADS, axis=1), np.float32)
        pointers = [self.device_q, self.device_kv, gpu.upload(d_outputs), statistics, self.rows]
        arguments = struct.pack("5Q4i", *pointers, HIDDEN, HEADS, KV_HEADS, 0)
        spans = [0, PROMPT, PROMPT, POSITIONS - PROMPT]
        key_tile = gpu.upload([0, TILE, *spans], np.int32)
        query_tile = gpu.upload([POSITIONS - TILE, TILE, *spans], np.int32)
        dq, dk, dv = (gpu.upload(np.zeros(self.q.shape, np.uint16)) for _ in range(3))
        gpu.launch("attention_backward_dkv_128", [1], 256, [arguments, key_tile, dk, dv])
        gpu.launch("attention_backward_dq_128", [1], 256, [arguments, query_tile, dq])

        check("dQ", self.first_head(dq)[-TILE:], d_scores[-TILE:] @ k, BF16_TOLERANCE)
        check("dK", self.first_head(dk)[:TILE], d_scores[:, :TILE].T @ q, BF16_TOLERANCE)
        check("dV", self.first_head(dv)[:TILE], weights[:, :TILE].T @ d_output, BF16_TOLERANCE)

    def first_head(self, gradient: int) -> np.ndarray:
        return from_bf16(self.gpu.download(gradient, self.q.shape, np.uint16)[:, 0])


def truncated_softmax(logits: np.ndarray, top_p: float, top_k: int) -> np.ndarray:
    order = np.argsort(-logits)
    weights = np.exp(logits.astype(np.float64) / TEMPERATURE)
    weights[order[top_k or VOCAB :]] = 0
    kept = np.searchsorted(weights[order].cumsum(), top_p * weights.sum()) + 1
    weights[order[kept:]] = 0
    return weights / weights.sum()


def check_vocabulary(gpu: Gpu) -> None:
    logits = (2.5 * rng.normal(size=VOCAB)).astype(np.float32)
    device_logits = gpu.upload(logits)
    uniforms = np.array([*rng.random(7), 0.9999], np.float32)
    rows = len(uniforms)
    results = gpu.allocate(8 * rows)
    gradient = gpu.allocate(2 * VOCAB)

    for top_p, top_k in (1.0, 0), (0.95, 0), (0.9, 50):
        name = f"top-p {top_p}, top-k {top_k}"
        probabilities = truncated_softmax(logits, top_p, top_k)
        tokens = np.searchsorted(probabilities.cumsum(), uniforms)

        requests = b"".join(struct.pack("4f2iQ", TEMPERATURE, top_p, 0, u, top_k, -1, device_logits) for u in uniforms)
        gpu.launch("sample_tokens", [rows], 1024, [gpu.upload(np.frombuffer(requests, np.uint8)), results, VOCAB])
        sampled = gpu.download(results, [rows], [("token", np.int32), ("logprob", np.float32)])
        check(f"tokens, {name}", sampled["token"], tokens, 0)
        check(f"log-probs, {name}", sampled["logprob"], np.log(probabilities[tokens]), 1e-5)

        target = gpu.upload(tokens[-1:], np.int32)
        arguments = [device_logits, TEMPERATURE, top_p, 0.0, top_k, target, results, gradient, VOCAB, VOCAB]
        gpu.launch("token_logprobs", [1], 1024, arguments)
        expected = (np.arange(VOCAB) == tokens[-1]) - probabilities
        check(f"gradient, {name}", from_bf16(gpu.download(gradient, [VOCAB], np.uint16)), expected, BF16_TOLERANCE)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    gpu = Gpu(sys.argv[1], read_ptx(sys.argv[2]))
    attention = Attention(gpu)
    attention.check_decoding(attention.check_prefill())
    attention.check_backward()
    check_vocabulary(gpu)


if __name__ == "__main__":
    main()
