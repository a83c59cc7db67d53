"""Finds grpcurl on the PATH, or else installs it from conda-forge."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def find_grpcurl() -> Path:
    if on_path := shutil.which("grpcurl"):
        return Path(on_path).absolute()
    prefix = ROOT / "target/grpcurl"
    program = prefix / "bin/grpcurl"
    if program.exists():
        return program
    if not shutil.which("micromamba"):
        sys.exit("grpcurl is missing. Put it on the PATH, or install micromamba, with which this check fetches it.")
    subprocess.run(["micromamba", "create", "-y", "-q", "-p", prefix, "-c", "conda-forge", "grpcurl"], check=True)
    return program
