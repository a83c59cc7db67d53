"""Gives all processes of a reward the same code, even if its files are edited while a run goes on.

The first process that reads one of the user's files leaves a copy in a folder, and later processes read that copy.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import sysconfig
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType

copies: Path | None = None


def is_installed(path: Path) -> bool:
    is_package = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return is_package or Path(sysconfig.get_path("stdlib")).resolve() in path.parents


def read_source(path: Path) -> bytes:
    """Returns the file as the reward's first process has read it."""
    if copies is None or is_installed(path := path.resolve()):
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


@contextlib.contextmanager
def pinned_imports(folder: str | None) -> Iterator[None]:
    """Pins what is imported within the block. Later imports are left alone, because a reward may write each
    completion to a file, and import that."""
    global copies
    usual, own_process = SourceFileLoader.get_code, os.getpid()

    def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        path = Path(loader.get_filename(name))
        # A process that is forked within the block never leaves it.
        if os.getpid() != own_process or is_installed(path.resolve()):
            return usual(loader, name)
        # Cached bytecode is that of the file as it is now.
        return loader.source_to_code(read_source(path), str(path))

    copies = Path(folder) if folder else None
    setattr(SourceFileLoader, "get_code", get_code)  # noqa: B010
    try:
        yield
    finally:
        setattr(SourceFileLoader, "get_code", usual)  # noqa: B010
        copies = None
