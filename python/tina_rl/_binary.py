"""Locates and runs the `tina` binary."""

from __future__ import annotations

import functools
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from tina_rl._messages import in_script_terms

_UNKNOWN_VERSION = "0+unknown"


class TinaError(RuntimeError):
    """The `tina` binary reported an error."""


class LostUpdateError(TinaError):
    """Rounding the merged weights would remove the adapter's update."""


class UnsupportedError(ValueError):
    """The script asks for something that would change the result, and that Tina doesn't implement."""


def installed_version() -> str:
    try:
        return importlib.metadata.version("tina-rl")
    except importlib.metadata.PackageNotFoundError:
        return _UNKNOWN_VERSION


@functools.cache
def find_binary() -> str:
    """Prefers the binary of the wheel to one on the PATH, which may be another version of Tina."""
    if path := os.environ.get("TINA_BINARY"):
        return path
    try:
        files = importlib.metadata.files("tina-rl") or []
    except importlib.metadata.PackageNotFoundError:
        files = []
    for file in files:
        if file.name == "tina" and Path(file.locate()).is_file():
            return str(Path(file.locate()).resolve())
    if path := shutil.which("tina"):
        _check_version(path)
        return path
    raise TinaError("the tina binary is missing: install the wheel (pip install .), or put tina on the PATH")


def _check_version(path: str) -> None:
    """The protocol between the package and the binary changes from release to release."""
    found = subprocess.run([path, "--version"], capture_output=True, encoding="utf-8", check=False).stdout.split()
    version = installed_version()
    if found[:1] != ["tina"] or (version != _UNKNOWN_VERSION and found[1:2] != [version]):
        raise TinaError(
            f"{path} reports the version {' '.join(found)!r}, but tina_rl {version} needs the tina binary of its own "
            "release; install the wheel (pip install .), or set TINA_BINARY to that binary"
        )


def environment(variables: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the binary's environment, so that it finds PyTorch and NVIDIA's libraries among our packages."""
    return {"TINA_PYTHON": sys.executable, **os.environ, **(variables or {})}


def run_command(*arguments: str | Path, lines: Iterable[Any] = (), variables: Mapping[str, str] | None = None) -> str:
    """Runs a command to its end with `lines` as JSON on its standard input, and returns its output."""
    text = "".join(json.dumps(line) + "\n" for line in lines)
    command = [find_binary(), *map(str, arguments)]
    env = environment(variables)
    result = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=False, env=env)
    if result.returncode != 0:
        raise TinaError(error_text(result.stderr, result.returncode))
    return result.stdout


def query_command(
    *arguments: str | Path, lines: Iterable[Any] = (), variables: Mapping[str, str] | None = None
) -> list[Any]:
    """Like `run_command`, for a command that prints JSON lines."""
    output = run_command(*arguments, lines=lines, variables=variables)
    return [json.loads(line) for line in output.split("\n") if line]


def error_text(stderr: str, exit_code: int) -> str:
    text = in_script_terms(stderr.strip().removeprefix("error: "))
    if not text and exit_code < 0:
        return f"tina was killed by signal {-exit_code}; resume_from_checkpoint=True continues an interrupted run"
    return text or f"tina ended with exit code {exit_code}"
