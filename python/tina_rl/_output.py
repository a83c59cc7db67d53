"""Prints messages and the progress bar. Everything goes through Python's streams, so notebooks show it."""

from __future__ import annotations

import re
import sys
from types import ModuleType
from typing import Any

from tina_rl._optional import optional_import

_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]|\r(?!\n)")


def _tqdm() -> ModuleType | None:
    return optional_import("tqdm.auto")


def write_line(text: str, file: Any = None) -> None:
    """Prints a line without breaking a progress bar. A prompt or completion in it can't control the terminal."""
    text = _CONTROL_CHARACTER.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
    file = file or sys.stdout
    if tqdm := _tqdm():
        tqdm.tqdm.write(text, file=file)
    else:
        print(text, file=file, flush=True)


def notify(text: str) -> None:
    write_line(f"tina: {text}", file=sys.stderr)


class ProgressBar:
    """A tqdm bar, which is a widget in notebooks. Without tqdm, each step prints a line."""

    def __init__(self, initial: int, total: int, disable: bool) -> None:
        self._total = total
        self._disable = disable
        tqdm = None if disable else _tqdm()
        self._bar = tqdm.tqdm(initial=initial, total=total, dynamic_ncols=True) if tqdm else None

    def show(self, step: int) -> None:
        if self._bar is not None:
            self._bar.update(step - self._bar.n)
        elif not self._disable:
            notify(f"step {step} of {self._total}")

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()
