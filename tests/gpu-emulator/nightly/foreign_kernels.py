#!/usr/bin/env python3
"""Runs PTX from Triton and CUB on the emulator, and compares the results with NumPy.

    foreign_kernels.py libtina_gpu_emulator.so PTX_FOLDER

Tina's kernels and the emulator could share a misreading of the PTX manual. The lane layouts of Triton and CUB are known
to work on real GPUs. As a control, each kernel also runs with deliberate misreadings, which must make it fail.
"""

import multiprocessing
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import nvidia
import triton
import triton_kernels
from cuda.bindings import nvrtc
from cuda_driver import Gpu, from_bf16, read_ptx, relative_error, to_bf16
from triton.backends.compiler import GPUTarget

TIMEOUT_SECONDS = 300
POINTER_TYPES = {"uint16": "*bf16", "float16": "*fp16", "float32": "*fp32", "int32": "*i32"}

# Each misreading is a regular expression and its replacement.
REGISTER = r"\s*(%?\w+)\s*"
PAIR = f"{REGISTER},{REGISTER}"
MISREADINGS = {
    "mma: A1 and A2 swapped": (rf"(mma\.sync[^}}]*}},\s*{{[^,]*),{PAIR},", r"\1, \3, \2,"),
    "mma: B0 and B1 swapped": (rf"(mma\.sync[^}}]*}}[^}}]*}},\s*{{){PAIR}", r"\1\3, \2"),
    "mma: C and D transposed": (rf"(mma\.sync[^,]*),{PAIR},([^;]*{{[^,]*),{PAIR},", r"\1, \3, \2,\4, \6, \5,"),
    "ldmatrix: not transposed": (r"\.trans\.", "."),
    "ldmatrix: matrices swapped": (rf"(ldmatrix\S*x4[^,]*),{PAIR},", r"\1, \3, \2,"),
    "bf16x2: halves swapped": (rf"(cvt\.rn\.bf16x2\.f32[^,]*),{PAIR};", r"\1, \3, \2;"),
    "cp.async: no wait": (r"cp\.async\.wait_group\s+[1-9]\d*;", ""),
    "shfl: up as down": (r"shfl\.sync\.up", "shfl.sync.down"),
    "shfl: bfly as idx": (r"shfl\.sync\.bfly", "shfl.sync.idx"),
    "shfl: idx as bfly": (r"shfl\.sync\.idx", "shfl.sync.bfly"),
    "redux: unsigned": (r"(redux\.sync\.m..)\.s32", r"\1.u32"),
    "ballot: reversed": (rf"(vote\.\S*ballot\S*{REGISTER},[^;]*;)", r"\1 brev.b32 \2, \2;"),
}
# Every form of these instructions in Tina's kernels must occur in a foreign kernel, because they move data between lanes.
CROSS_LANE = ("mma.", "ldmatrix.", "shfl.", "redux.", "vote.")

rng = np.random.default_rng(1)


@dataclass
class Case:
    title: str
    inputs: list[np.ndarray]
    expected: np.ndarray
    tolerance: float
    grid: list[int]
    sizes: list[int] = field(default_factory=list)


@dataclass
class Kernel:
    case: Case
    name: str
    ptx: str
    threads: int
    shared_bytes: int = 0


def compile_triton(function: Any, case: Case, **constants: object) -> Kernel:
    types = [POINTER_TYPES[array.dtype.name] for array in [*case.inputs, case.expected]] + ["i32"] * len(case.sizes)
    # Triton uses asynchronous copies only if it knows that the arguments are aligned.
    aligned = {(index,): [["tt.divisibility", 16]] for index in range(len(types))}
    signature = dict(zip(function.arg_names, types + ["constexpr"] * len(constants), strict=True))
    source = triton.compiler.ASTSource(function, signature, constants, aligned)
    compiled = triton.compile(source, GPUTarget("cuda", 80, 32), {"num_warps": 4, "num_stages": 3})
    return Kernel(case, compiled.name, simplify(compiled.asm["ptx"]), 128, compiled.metadata.shared)


def tensor_core_kernels() -> Iterator[Kernel]:
    a = to_bf16(rng.normal(size=(128, 256)))
    b = to_bf16(rng.normal(size=(256, 128)))
    product = (from_bf16(a) @ from_bf16(b)).astype(np.float32)
    for layout, tile in ("NN", 64), ("NT", 64), ("TN", 64), ("TT", 64), ("NT", 32):
        transpose_a, transpose_b = (letter == "T" for letter in layout)
        inputs = [a.T if transpose_a else a, b.T if transpose_b else b]
        case = Case(f"matmul {layout} {tile}", inputs, product, 1e-6, grid=[128 // tile] * 2, sizes=[256])
        yield compile_triton(triton_kernels.matmul, case, TRANSPOSE_A=transpose_a, TRANSPOSE_B=transpose_b, TILE=tile)

    q, k, v = to_bf16(rng.normal(size=(3, 128, 128)))
    weights = np.tril(2 ** (from_bf16(q) @ from_bf16(k).T / 8))
    output = (weights @ from_bf16(v) / weights.sum(axis=1, keepdims=True)).astype(np.float32)
    yield compile_triton(triton_kernels.attention, Case("attention", [q, k, v], output, 3e-3, grid=[2], sizes=[128]))


def rowwise_kernels() -> Iterator[Kernel]:
    floats = rng.normal(size=(8, 1024)).astype(np.float32)
    halves = floats.astype(np.float16)
    integers = rng.integers(-99999, 99999, (8, 1024), np.int32)

    x = floats.astype(np.float64)
    softmax = np.exp(x) / np.exp(x).sum(axis=1, keepdims=True)
    functions = np.expm1(x) + np.log(abs(x)) + np.log2(x * x) + x / 3
    functions += x / (2 + x * x) + 1 / (1 + x * x) + (1 + x * x) ** -0.5
    extremes = integers + 3 * integers.max(axis=1, keepdims=True) - integers.min(axis=1, keepdims=True)
    for case in [
        Case("softmax", [floats], softmax.astype(np.float32), 1e-6, grid=[8]),
        Case("cumsum", [floats], x.cumsum(axis=1).astype(np.float32), 1e-6, grid=[8]),
        Case("libdevice", [floats], functions.astype(np.float32), 1e-6, grid=[8]),
        Case("extremes", [integers], extremes, 0, grid=[8]),
        Case("f16 to bf16", [halves], to_bf16(halves), 0, grid=[8]),
    ]:
        yield compile_triton(triton_kernels.rowwise, case, OPERATION=case.title)

    bins = integers.ravel() % 8
    counts = np.bincount(bins).astype(np.int32)
    yield compile_triton(triton_kernels.bincount, Case("atomics", [bins], counts, 0, grid=[64]))


def compile_cub() -> str:
    source = Path(__file__).with_name("cub_kernels.cu")
    include = next(Path(nvidia.__path__[0]).glob("*/include/cccl"))
    options = ["-arch=compute_80", "-std=c++17", f"-I{include}", f"-I{include.parent}"]
    _, program = nvrtc.nvrtcCreateProgram(source.read_bytes(), source.name.encode(), 0, [], [])
    (status,) = nvrtc.nvrtcCompileProgram(program, len(options), [option.encode() for option in options])
    if status != nvrtc.nvrtcResult.NVRTC_SUCCESS:
        log = bytes(nvrtc.nvrtcGetProgramLogSize(program)[1])
        nvrtc.nvrtcGetProgramLog(program, log)
        sys.exit(log.decode())

    ptx = bytes(nvrtc.nvrtcGetPTXSize(program)[1])
    nvrtc.nvrtcGetPTX(program, ptx)
    return ptx.rstrip(b"\0").decode()


def cub_kernels() -> Iterator[Kernel]:
    values = rng.integers(0, 8, 32, np.int32)
    same = values[:, None] == values
    last_peer = 31 - same[:, ::-1].argmax(axis=1)
    results = {
        "scan": values.cumsum() + 3 * values.sum(),
        "peers": np.tril(same, -1).sum(axis=1) + 32 * same.argmax(axis=1) + 1024 * last_peer,
        "histogram": same.sum(axis=1),
    }

    # Each kernel gets a module of its own, so that a misreading applies only if the kernel has that instruction.
    header, *entries = compile_cub().split(".visible .entry ")
    for name, expected in results.items():
        entry = next(entry for entry in entries if entry.startswith(name))
        case = Case(f"CUB {name}", [values], expected.astype(np.int32), 0, grid=[1])
        yield Kernel(case, name, simplify(f"{header}.visible .entry {entry}"), threads=32)


def extract_with_shifts(match: re.Match[str]) -> str:
    target, source, start, length = match.groups()
    unused = 32 - int(length)
    return f"shl.b32 {target}, {source}, {unused - int(start)}; shr.s32 {target}, {target}, {unused};"


def simplify(ptx: str) -> str:
    """Removes debug directives, and respells three instructions that neither Tina nor the emulator has."""
    ptx = re.sub(r"^\s*\.(loc|file)\s.*|//.*", "", ptx.split(".section")[0], flags=re.MULTILINE)
    multiply_then_add = r"{ .reg .b64 t64; mul.wide.\1 t64, \3, \4; add.s64 \2, t64, \5; }"
    ptx = re.sub(r"mad\.wide\.(\w+)\s+(\S+), (\S+), (\S+), (\S+);", multiply_then_add, ptx)
    ptx = re.sub(r"bfe\.s32\s+(\S+), (\S+), (\d+), (\d+);", extract_with_shifts, ptx)
    return ptx.replace("vote.ballot.sync", "vote.sync.ballot")


def run(library: str, kernel: Kernel, *, is_control: bool) -> float:
    """Returns the relative error, which is infinite after a fault. PTX that doesn't load raises an exception."""
    case = kernel.case
    gpu = Gpu(library, kernel.ptx)
    if is_control:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())

    output = gpu.upload(np.zeros_like(case.expected))
    # Triton appends two pointers to scratch memory, which these kernels don't use.
    arguments = [*map(gpu.upload, case.inputs), output, *case.sizes, 0, 0]
    try:
        gpu.launch(kernel.name, case.grid, kernel.threads, arguments, kernel.shared_bytes)
    except RuntimeError:
        return np.inf
    return relative_error(gpu.download(output, case.expected.shape, case.expected.dtype), case.expected)


def run_in_child(library: str, kernel: Kernel, *, is_control: bool) -> float:
    """A fault ruins the CUDA context, so each launch gets its own process."""
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(run, (library, kernel), {"is_control": is_control}).get(TIMEOUT_SECONDS)


def cross_lane_instructions(ptx: str) -> set[str]:
    words = re.findall(r"[\w.]+", ptx.replace("::cta", ""))
    return {word for word in words if word.startswith(CROSS_LANE)}


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    library = sys.argv[1]
    unconfirmed = cross_lane_instructions(read_ptx(sys.argv[2]))
    controls: Counter[str] = Counter()
    failures = []

    for kernel in [*tensor_core_kernels(), *rowwise_kernels(), *cub_kernels()]:
        case = kernel.case
        error = run_in_child(library, kernel, is_control=False)
        print(f"{case.title}: relative error {error:.1e}", flush=True)
        if not error <= case.tolerance:
            failures.append(f"{case.title} is wrong")
            continue

        unconfirmed -= cross_lane_instructions(kernel.ptx)
        for name, (pattern, replacement) in MISREADINGS.items():
            ptx = re.sub(pattern, replacement, kernel.ptx)
            if ptx == kernel.ptx:
                continue
            controls[name] += 1
            if run_in_child(library, replace(kernel, ptx=ptx), is_control=True) <= case.tolerance:
                failures.append(f"{case.title} passes despite the misreading '{name}'")

    failures += [f"the misreading '{name}' applies to no kernel" for name in MISREADINGS if name not in controls]
    failures += [f"Tina uses {form}, but no foreign kernel does: add one" for form in sorted(unconfirmed)]
    if failures:
        sys.exit("\n".join(failures))
    print(f"{len(controls)} misreadings failed in all {controls.total()} trials")


if __name__ == "__main__":
    main()
