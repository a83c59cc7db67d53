"""Finds out from Tina's logs which kernels have run, because its checks can overrule `TINA_GPU`."""

import re
from pathlib import Path

from tables import Cell

KERNELS = re.compile(r'tina_model::\S+ GPU kernels chosen switches="([^"]+)"')
# Every fallback is a warning of the model's crate.
WARNING = re.compile(r" WARN .*?tina_model::\S+ (.+)")


def kernel_notes(logs: list[Path]) -> list[Cell]:
    """Returns no note if the default kernels have run without a fallback."""
    text = "".join(log.read_text(errors="replace") for log in logs)
    notes = {f"Tina ran as with `TINA_GPU={words}`." for words in KERNELS.findall(text)}
    notes |= {f"Tina warned: {warning}" for warning in WARNING.findall(text)}
    return [*sorted(notes)]
