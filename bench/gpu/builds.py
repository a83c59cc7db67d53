"""Finds the programs that the stages run, in a pack or in a folder of Cargo such as target/release."""

import os
from pathlib import Path

PROGRAMS = ["tina", "tina-bench"]
# The CUDA driver loads this library into the processes of a profiled run.
PROFILER = "libtina_profiler.so"
# Each test binary that has tests for a real GPU, with its package. tests/README.md describes them.
TEST_BINARIES = {
    "kernels": "tina-gpu-emulator",
    "model_integration": "tina-model",
    "tina_sampler": "tina-sampler",
    "tina_trainer": "tina-trainer",
    "main": "tina",
}
BUILD_PROGRAMS = "cargo build --release -p tina -p tina-bench"
BUILD_TESTS = (
    f"cargo test --release --no-run -p {' -p '.join(TEST_BINARIES.values())} "
    "--lib --test kernels --test model_integration --test main"
)


def find_tests(folder: Path, name: str) -> Path | None:
    """Cargo keeps a test binary for each set of build settings, so the newest is chosen."""
    found = [*folder.glob(name), *folder.glob(f"build/{TEST_BINARIES[name]}/*/out/{name}-*")]
    programs = [file for file in found if os.access(file, os.X_OK)]
    return max(programs, key=lambda file: file.stat().st_mtime, default=None)
