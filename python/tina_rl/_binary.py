"""Locates and runs the `tina` binary."""

from __future__ import annotations

import functools
import importlib.metadata
import json
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any


class TinaError(RuntimeError):
    """The `tina` binary reported an error."""


class UnsupportedError(ValueError):
    """The script asks for something that would change the result, and that Tina doesn't implement."""


def installed_version() -> str:
    try:
        return importlib.metadata.version("tina-rl")
    except importlib.metadata.PackageNotFoundError:
        return "0+unknown"


@functools.cache
def find_binary() -> str:
    """Returns the binary of the wheel. PATH isn't searched, because it may hold another version of Tina."""
    if path := os.environ.get("TINA_BINARY"):
        return path
    try:
        files = importlib.metadata.files("tina-rl") or []
    except importlib.metadata.PackageNotFoundError:
        files = []
    for file in files:
        if file.name == "tina" and Path(file.locate()).is_file():
            return str(Path(file.locate()).resolve())
    raise TinaError("the tina binary is missing: install the wheel (pip install .), or set TINA_BINARY to its path")


def environment() -> dict[str, str]:
    """Returns the binary's environment, so that it finds PyTorch and NVIDIA's libraries among our packages."""
    return {"TINA_PYTHON": sys.executable, **os.environ}


def run_command(*arguments: str | Path, lines: Iterable[Any] = ()) -> str:
    """Runs a command to its end with `lines` as JSON on its standard input, and returns its output."""
    text = "".join(json.dumps(line) + "\n" for line in lines)
    command = [find_binary(), *map(str, arguments)]
    result = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=False, env=environment())
    if result.returncode != 0:
        raise TinaError(error_text(result.stderr, result.returncode))
    return result.stdout


def query_command(*arguments: str | Path, lines: Iterable[Any] = ()) -> list[Any]:
    """Like `run_command`, for a command that prints JSON lines."""
    output = run_command(*arguments, lines=lines)
    return [json.loads(line) for line in output.split("\n") if line]


def error_text(stderr: str, exit_code: int) -> str:
    # The binary's advice for a changed config names flags of the command line, which a script doesn't have.
    text, advice, _ = stderr.strip().removeprefix("error: ").partition("Restore the old values")
    if advice:
        return f"{text}{advice} (docs/python.md has the arguments behind these keys), or train without resuming"
    if not text and exit_code < 0:
        return f"tina was killed by signal {-exit_code}; resume_from_checkpoint=True continues an interrupted run"
    return text or f"tina ended with exit code {exit_code}"
