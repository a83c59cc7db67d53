"""Gives all processes of a reward the same code, even if its files are edited while a run goes on.

A run keeps the files that `list_imports` has found, under their absolute paths. Of any other file, the first process
that imports it at its start leaves a copy in a temporary folder, and later processes read that copy.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import sys
import sysconfig
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

kept: Path | None = None
copies: Path | None = None
# A reward may write each completion to a file, and import that.
written: set[Path] = set()


def is_installed(path: Path) -> bool:
    is_package = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return is_package or Path(sysconfig.get_path("stdlib")).resolve() in path.parents


def kept_copy(path: Path) -> Path | None:
    if kept is None or path in written:
        return None
    copy = kept / path.relative_to(path.anchor)
    return copy if copy.is_file() else None


def read_source(path: Path) -> bytes:
    """Returns the file as the run has kept it, or else as the reward's first process has read it."""
    path = path.resolve()
    if copy := kept_copy(path):
        return copy.read_bytes()
    if copies is None or is_installed(path):
        return path.read_bytes()

    copy = copies / hashlib.sha256(os.fsencode(path)).hexdigest()
    if not copy.exists():
        source = path.read_bytes()
        draft = copies / f"{os.getpid()}.draft"
        # A link appears at once and replaces nothing, so processes that start together agree on one copy. If the disk
        # is full, the reward still loads.
        with contextlib.suppress(OSError):
            draft.unlink(missing_ok=True)
            draft.write_bytes(source)
            os.link(draft, copy)
        if not copy.exists():
            return source
    return copy.read_bytes()


def note_write(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        target = arguments[0]
    elif event == "os.rename":
        target = arguments[1]
    else:
        return
    if not isinstance(target, int) and os.fsdecode(target).endswith(".py"):
        written.add(Path(os.fsdecode(target)).resolve())


def pin_imports(kept_folder: str | None) -> None:
    """Makes this process import the copies, for the rest of its life."""
    global kept
    kept = Path(kept_folder) if kept_folder else None
    usual, own_process = SourceFileLoader.get_code, os.getpid()

    def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        path = Path(loader.get_filename(name))
        resolved = path.resolve()
        # A process that is forked during the start never leaves it.
        is_starting = copies is not None and os.getpid() == own_process
        if not kept_copy(resolved) and (not is_starting or is_installed(resolved)):
            return usual(loader, name)
        # Cached bytecode is that of the file as it is now.
        return loader.source_to_code(read_source(path), str(path))

    setattr(SourceFileLoader, "get_code", get_code)  # noqa: B010
    if kept is not None:
        sys.addaudithook(note_write)


@contextlib.contextmanager
def shared_start(folder: str | None) -> Iterator[None]:
    """Within the block, the processes also agree on the files that the run hasn't kept."""
    global copies
    copies = Path(folder) if folder else None
    try:
        yield
    finally:
        copies = None
