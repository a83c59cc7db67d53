"""Returns the only writable folder to the state in which the first completion found it."""

from __future__ import annotations

import contextlib
import os
from importlib import import_module
from typing import Any

FOLDER_TIME = 1_000_000_000


def state() -> tuple[Any, ...]:
    # Access control lists are extended attributes too.
    try:
        attributes = os.listxattr(".")
    except (AttributeError, OSError):
        attributes = []
    return set(os.listdir(".")), os.stat(".").st_mode, attributes


def reset_times() -> None:
    """A solution can set the folder's times, and a later one could read them. A read-only folder keeps its own."""
    with contextlib.suppress(OSError):
        os.utime(".", (FOLDER_TIME, FOLDER_TIME))


class WorkingFolder:
    def __init__(self) -> None:
        self.original = state()
        reset_times()

    def restore(self) -> bool:
        """Returns whether the folder is as it was."""
        try:
            if state() != self.original:
                self._remove_new_entries()
            reset_times()
            return state() == self.original
        except OSError:
            return False

    def _remove_new_entries(self) -> None:
        """A fork does this, so that the modules and memory that later completions inherit stay the same."""
        process = os.fork()
        if process:
            os.waitpid(process, 0)
            return
        try:
            for entry in os.scandir("."):
                if entry.name in self.original[0]:
                    continue
                if entry.is_dir(follow_symlinks=False):
                    import_module("shutil").rmtree(entry.name)
                else:
                    os.unlink(entry.name)
        finally:
            os._exit(0)
