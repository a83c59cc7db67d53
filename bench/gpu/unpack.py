#!/usr/bin/env python3
"""Unpacks the bundles whose parts have all arrived, and runs bench/gpu/run.py with this script's arguments.

pack.py copies this file into the pack as run.py. It must therefore import nothing from the checkout.
"""

import fcntl
import hashlib
import io
import json
import os
import shutil
import sys
import tarfile
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

MANIFEST = "pack.json"
COMPRESSED_WEIGHTS = "weights.huffman"


def compress_weights(data: bytes) -> bytes:
    """Saves a third of a bf16 file. The exponents get a Huffman code, and signs and mantissas are noise."""
    values = np.frombuffer(data, np.uint16)
    rotated = values << 1 | values >> 15
    coder = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY, memLevel=9)
    exponents = coder.compress((rotated >> 8).astype(np.uint8).tobytes()) + coder.flush()
    return exponents + rotated.astype(np.uint8).tobytes()


def expand_weights(data: bytes) -> bytes:
    decoder = zlib.decompressobj()
    exponents = np.frombuffer(decoder.decompress(data), np.uint8)
    rotated = exponents.astype(np.uint16) << 8 | np.frombuffer(decoder.unused_data, np.uint8)
    return (rotated >> 1 | rotated << 15).tobytes()


def unpack(pack: Path, bundle: dict[str, Any]) -> Path | None:
    """Returns the bundle's folder, or None while parts are missing."""
    folder: Path = pack / "unpacked" / bundle["name"]
    if folder.exists():
        return folder
    if missing := [part for part in bundle["parts"] if not (pack / part).exists()]:
        print(f"note: stages that need {bundle['name']} will fail without {', '.join(missing)}", flush=True)
        return None

    archive = b"".join((pack / part).read_bytes() for part in bundle["parts"])
    if hashlib.sha256(archive).hexdigest() != bundle["sha256"]:
        sys.exit(f"the parts of {bundle['name']} are damaged; copy them again")
    draft = folder.with_suffix(".tmp")
    shutil.rmtree(draft, ignore_errors=True)
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r|*") as files:
        files.extractall(draft, filter="data")
    if (weights := draft / COMPRESSED_WEIGHTS).exists():
        (draft / "model.safetensors").write_bytes(expand_weights(weights.read_bytes()))
        weights.unlink()
    return draft.rename(folder)


def main() -> None:
    pack = Path(__file__).resolve().parent
    manifest = json.loads((pack / MANIFEST).read_bytes())
    out = pack / "out"
    out.mkdir(exist_ok=True)
    with (out / "lock").open("w") as lock, ThreadPoolExecutor() as pool:
        # This is the lock of the stages, because unpacking would slow down those that are being timed.
        fcntl.flock(lock, fcntl.LOCK_EX)
        unpacked = pool.map(partial(unpack, pack), manifest["bundles"].values())
        folders = {kind: folder for kind, folder in zip(manifest["bundles"], unpacked, strict=True) if folder}
    if "scripts" not in folders:
        sys.exit("nothing can run without the scripts")

    options = {
        "out": out,
        "binaries": folders.get("binaries", pack),
        "tests": folders.get("tests", pack),
        # The race needs only the real model's tokenizer.
        "model": folders.get("weights", folders["scripts"] / "tokenizer"),
        "commit": manifest["commit"],
        "profile": manifest["profile"],
    }
    if "peers" in folders:
        os.environ["PYTHONPATH"] = str(folders["peers"] / "site")
    command = [sys.executable, str(folders["scripts"] / "bench/gpu/run.py")]
    command += [f"--{name}={value}" for name, value in options.items() if value]
    os.execv(sys.executable, [*command, *sys.argv[1:]])


if __name__ == "__main__":
    main()
