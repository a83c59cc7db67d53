"""A minimal client of the CUDA driver API, for the emulator or for a real libcuda.so."""

import ctypes
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import DTypeLike

MAX_DYNAMIC_SHARED_SIZE_BYTES = 8

# A kernel's argument is an integer or an address, a float, or the bytes of a struct.
Argument = int | float | bytes


def to_bf16(values: np.ndarray) -> np.ndarray:
    """Rounds to the nearest bf16, and returns its bits."""
    bits = np.ascontiguousarray(values, np.float32).view(np.uint32)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)


def from_bf16(bits: np.ndarray) -> np.ndarray:
    return (bits.astype(np.uint32) << 16).view(np.float32).astype(np.float64)


def relative_error(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.linalg.norm(found.astype(np.float64) - expected) / np.linalg.norm(expected))


def encode(argument: Argument) -> bytes:
    """The driver reads only the parameter's own size, so trailing zeros do no harm."""
    if isinstance(argument, float):
        return np.float32(argument).tobytes()
    if isinstance(argument, int):
        return np.int64(argument).tobytes()
    return argument + bytes(256)


def read_ptx(folder: str) -> str:
    """Joins Tina's modules, which the emulator can load as one."""
    return "".join(file.read_text() for file in sorted(Path(folder).glob("*.ptx")))


class Gpu:
    def __init__(self, library: str, ptx: str) -> None:
        self.library = ctypes.CDLL(library)
        context = ctypes.c_void_p()
        self.call("cuInit", 0)
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
        self.call("cuCtxSetCurrent", context)

        self.module = ctypes.c_void_p()
        self.call("cuModuleLoadData", ctypes.byref(self.module), ptx.encode())

    def call(self, name: str, *arguments: object) -> None:
        if code := getattr(self.library, name)(*arguments):
            raise RuntimeError(f"{name} failed with error {code}")

    def allocate(self, size: int) -> int:
        address = ctypes.c_uint64()
        self.call("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(size))
        return address.value

    def upload(self, values: object, dtype: DTypeLike | None = None) -> int:
        array = np.ascontiguousarray(values, dtype)
        address = self.allocate(array.nbytes)
        source = ctypes.c_void_p(array.ctypes.data)
        self.call("cuMemcpyHtoDAsync_v2", ctypes.c_uint64(address), source, ctypes.c_size_t(array.nbytes), None)
        return address

    def download(self, address: int, shape: Sequence[int], dtype: DTypeLike) -> np.ndarray:
        array = np.empty(shape, dtype)
        target = ctypes.c_void_p(array.ctypes.data)
        self.call("cuMemcpyDtoHAsync_v2", target, ctypes.c_uint64(address), ctypes.c_size_t(array.nbytes), None)
        return array

    def launch(
        self, name: str, grid: Sequence[int], threads: int, arguments: Sequence[Argument], shared_bytes: int = 0
    ) -> None:
        function = ctypes.c_void_p()
        self.call("cuModuleGetFunction", ctypes.byref(function), self.module, name.encode())
        self.call("cuFuncSetAttribute", function, MAX_DYNAMIC_SHARED_SIZE_BYTES, shared_bytes)

        buffers = [ctypes.create_string_buffer(encode(argument)) for argument in arguments]
        pointers = (ctypes.c_void_p * len(buffers))(*map(ctypes.addressof, buffers))
        x, y, z = [*grid, 1, 1][:3]
        self.call("cuLaunchKernel", function, x, y, z, threads, 1, 1, shared_bytes, None, pointers, None)
