"""Installs vLLM and TRL into a small folder, for a Hopper machine with Python 3.12, PyTorch 2.11 and PEFT."""

import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
REQUIREMENTS = HERE / "requirements-packed.txt"
# The installation changes only with these files.
RECIPE = [REQUIREMENTS, HERE / "requirements.txt", Path(__file__)]
PLATFORMS = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in (17, 24, 27, 28, 31, 34, 35, 39))]
# A dense bf16 model on Hopper needs none of these.
UNUSED = [
    "bin",
    "mistral_common/data/*",
    "pycountry/locales",
    "tvm_ffi/3rdparty",
    "tvm_ffi/src",
    "vllm/_flashmla*",
    "vllm/_moe_C*",
    "vllm/_qutlass*",
    "vllm/third_party/deep_gemm",
    "vllm/third_party/fmha_sm100",
    "vllm/vllm-rs",
    "vllm/vllm_flash_attn/_vllm_fa2_C.*",
    "xgrammar/**/*.a",
]

FATBIN_MAGIC = 0xBA55ED50
PTX = 1
CUBIN = 2
HOPPER = 90


def code_for_hopper(fatbin: bytearray) -> bytes:
    """Returns a fatbin's entries for Hopper, or else its smallest one, because it can't be empty."""
    entries = []
    start = 0
    while start < len(fatbin):
        kind, _, header, length = struct.unpack_from("<HHIQ", fatbin, start)
        (architecture,) = struct.unpack_from("<I", fatbin, start + 28)
        entries.append((kind, architecture, fatbin[start : start + header + length]))
        start += header + length

    cubins = [code for kind, architecture, code in entries if kind == CUBIN and architecture == HOPPER]
    portable = [code for kind, architecture, code in entries if kind == PTX and architecture <= HOPPER]
    return b"".join(cubins or portable or [min((code for *_, code in entries), key=len)])


def zero_other_architectures(library: Path) -> None:
    """Zeros compress well, and keep the library's offsets valid."""
    data = bytearray(library.read_bytes())
    sections = subprocess.check_output(["readelf", "-SW", library], text=True)
    offset, size = re.findall(r"\.nv_fatbin\s+PROGBITS\s+\w+\s+(\w+)\s+(\w+)", sections)[0]
    start = int(offset, 16)
    end = start + int(size, 16)
    while start < end:
        magic, _, header, length = struct.unpack_from("<IHHQ", data, start)
        if magic != FATBIN_MAGIC:
            start += 8
            continue

        body = slice(start + header, start + header + length)
        kept = code_for_hopper(data[body])
        data[body] = kept.ljust(length, b"\0")
        struct.pack_into("<Q", data, start + 8, len(kept))
        start = body.stop
    library.write_bytes(data)


def install(site: Path) -> None:
    options = ["--quiet", "--no-deps", "--no-compile", "--only-binary=:all:", "--python-version=3.12"]
    options += [f"--platform={platform}_x86_64" for platform in PLATFORMS]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, "--target", site, "-r", REQUIREMENTS], check=True)

    for path in [path for pattern in UNUSED for path in site.glob(pattern)]:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    subprocess.run(["strip", *site.glob("xgrammar/**/*.so")], check=True)
    zero_other_architectures(site / "vllm/_C_stable_libtorch.abi3.so")
