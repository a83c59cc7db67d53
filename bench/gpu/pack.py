#!/usr/bin/env python3
"""Packs the stages of run.py for a GPU machine without a network or Cargo, in parts of at most 25 MB.

A part's name has the digest of what it was made from. Parts that are already in OUT are reused.
"""

import argparse
import hashlib
import io
import json
import lzma
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "figures"))

import pack_peers
from builds import BUILD_PROGRAMS, BUILD_TESTS, PROFILER, PROGRAMS, TEST_BINARIES, find_tests
from experiments import PROFILE_BY_FOLDER, ROOT, current_commit
from model_files import TEXT_FILES, WEIGHTS, download_real_model
from real_model import TEXT
from unpack import COMPRESSED_WEIGHTS, MANIFEST, compress_weights

HERE = Path(__file__).resolve().parent
PART_BYTES = 25_000_000
# The large dictionary finds the code that the binaries have in common.
XZ_FILTERS = [{"id": lzma.FILTER_X86}, {"id": lzma.FILTER_LZMA2, "preset": 2, "dict_size": 96 << 20}]

# The source of each file, by its path in the bundle.
Files = dict[str, Path]


def tar(files: Files) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as writer:
        for name, source in files.items():
            writer.add(source, name)
    return archive.getvalue()


def compressed_archive(files: Files) -> bytes:
    return lzma.compress(tar(files), filters=XZ_FILTERS)


def binaries_archive(files: Files) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        for name, source in files.items():
            subprocess.run(["strip", "-o", Path(folder, name), source], check=True)
        return compressed_archive({name: Path(folder, name) for name in files})


def weights_archive(files: Files) -> bytes:
    with tempfile.NamedTemporaryFile() as weights:
        Path(weights.name).write_bytes(compress_weights(files[WEIGHTS].read_bytes()))
        return tar({name: files[name] for name in TEXT_FILES} | {COMPRESSED_WEIGHTS: Path(weights.name)})


def peers_archive(_recipe: Files) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        pack_peers.install(Path(folder))
        return lzma.compress(tar({"site": Path(folder)}), preset=5)


def given_archive(files: Files) -> bytes:
    return files["archive"].read_bytes()


def bundle(out: Path, kind: str, files: Files, make_archive: Callable[[Files], bytes]) -> dict[str, Any]:
    """Writes a bundle's parts unless they exist, and returns its entry in the manifest."""
    sources = {name: hashlib.sha256(source.read_bytes()).hexdigest() for name, source in files.items()}
    name = f"{kind}-{hashlib.sha256(json.dumps(sources).encode()).hexdigest()[:12]}"
    if (out / MANIFEST).exists():
        earlier: dict[str, Any] = json.loads((out / MANIFEST).read_bytes())["bundles"].get(kind, {})
        if earlier.get("name") == name and all((out / part).exists() for part in earlier["parts"]):
            print(f"{kind}: unchanged", flush=True)
            return earlier

    archive = make_archive(files)
    for outdated in out.glob(f"{kind}-{'[0-9a-f]' * 12}.[0-9][0-9]"):
        outdated.unlink()
    parts = []
    for number, start in enumerate(range(0, len(archive), PART_BYTES)):
        parts.append(f"{name}.{number:02}")
        (out / parts[-1]).write_bytes(archive[start : start + PART_BYTES])
    print(f"{kind}: {len(archive) / 1e6:.1f} MB in {', '.join(parts)}", flush=True)
    return {"name": name, "sha256": hashlib.sha256(archive).hexdigest(), "parts": parts}


def script_files(model: Path) -> Files:
    # Untracked files in deploy may be secrets.
    read_by_tests = ["git", "ls-files", "deploy", "tests/tinker/train_and_sample.jsonl"]
    sources = [ROOT / name for name in subprocess.check_output(read_by_tests, cwd=ROOT, text=True).splitlines()]
    sources += [*sorted(HERE.glob("*.py")), HERE / "paper.toml", TEXT]
    sources += [ROOT / "bench/figures" / name for name in ("curve.py", "experiments.py", "tables.py")]
    files = {str(source.relative_to(ROOT)): source for source in sources}
    return files | {f"tokenizer/{name}": model / name for name in TEXT_FILES}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out", type=Path, metavar="OUT", help="folder for the parts")
    parser.add_argument("--binaries", type=Path, help="pack this folder of Cargo instead of building target/release")
    parser.add_argument("--commit", help="the commit that --binaries was built from (default: the checkout's)")
    parser.add_argument("--model", type=Path, help="a folder with SmolLM2-135M-Instruct (default: from the Hub)")
    peers = parser.add_mutually_exclusive_group()
    peers.add_argument("--peers", type=Path, metavar="ARCHIVE", help="take vLLM and TRL from this .tar.xz with site/")
    peers.add_argument("--no-peers", action="store_true", help="leave out vLLM and TRL")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    if not options.binaries:
        for command in (BUILD_TESTS, BUILD_PROGRAMS):
            subprocess.run(command.split(), cwd=ROOT, check=True)
    binaries = (options.binaries or ROOT / "target/release").resolve()
    programs = {name: binaries / name for name in [*PROGRAMS, PROFILER]}
    if missing := [str(file) for file in programs.values() if not file.exists()]:
        sys.exit(f"{', '.join(missing)} must be built first: {BUILD_PROGRAMS}")

    model = options.model or download_real_model()
    options.out.mkdir(parents=True, exist_ok=True)
    add = partial(bundle, options.out)
    bundles = {
        "scripts": add("scripts", script_files(model), compressed_archive),
        "binaries": add("binaries", programs, binaries_archive),
        "weights": add("weights", {name: model / name for name in [*TEXT_FILES, WEIGHTS]}, weights_archive),
    }
    tests = {name: file for name in TEST_BINARIES if (file := find_tests(binaries, name))}
    if len(tests) == len(TEST_BINARIES):
        bundles["tests"] = add("tests", tests, binaries_archive)
    else:
        print(f"tests: left out, because {binaries} lacks test binaries. They need: {BUILD_TESTS}")
    if options.peers:
        bundles["peers"] = add("peers", {"archive": options.peers}, given_archive)
    elif not options.no_peers:
        bundles["peers"] = add("peers", {file.name: file for file in pack_peers.RECIPE}, peers_archive)

    build = {"commit": options.commit or current_commit(), "profile": PROFILE_BY_FOLDER.get(binaries.name)}
    (options.out / MANIFEST).write_text(json.dumps(build | {"bundles": bundles}, indent=2) + "\n")
    shutil.copy(HERE / "unpack.py", options.out / "run.py")
    print(f"Copy the files of {options.out} into one folder on the GPU machine, and start its run.py.")


if __name__ == "__main__":
    main()
