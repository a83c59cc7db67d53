"""Groups SFT's examples into the rows that TRL's packing makes.

Tina never pads, so it gains nothing from packing. But a step has to train on the same examples as in TRL.
"""

from __future__ import annotations

import bisect
from collections import defaultdict, deque
from collections.abc import Sequence

from tina_rl._order import chunks
from tina_rl._sft_data import Example

# TRL packs with `Dataset.map`, which passes this many rows at a time.
_ROWS_PER_CALL = 1000


def pack(examples: Sequence[Example], length: int, strategy: str) -> list[list[Example]]:
    rows: list[list[Example]] = []
    for part in chunks(examples, _ROWS_PER_CALL):
        if strategy == "wrapped":
            tokens = [token for example in part for token in example.input_ids]
            labels = [label for example in part for label in example.labels]
            rows += [[piece] for piece in _split(Example(tokens, labels), length)]
        elif strategy == "bfd_split":
            rows += _best_fit_decreasing([piece for example in part for piece in _split(example, length)], length)
        else:
            rows += _best_fit_decreasing([example.part(slice(length)) for example in part], length)
    return rows


def _split(example: Example, length: int) -> list[Example]:
    return [example.part(slice(at, at + length)) for at in range(0, len(example.input_ids), length)]


def _best_fit_decreasing(examples: Sequence[Example], length: int) -> list[list[Example]]:
    """Puts each example, longest first, into the fullest row that has room for it."""
    rows: list[list[Example]] = []
    free_sizes: list[int] = []
    rows_by_free_size: dict[int, deque[list[Example]]] = defaultdict(deque)
    for example in sorted(examples, key=lambda example: -len(example.input_ids)):
        at = bisect.bisect_left(free_sizes, len(example.input_ids))
        if at < len(free_sizes):
            free = free_sizes.pop(at)
            row = rows_by_free_size[free].popleft()
        else:
            free, row = length, []
            rows.append(row)
        row.append(example)
        free -= len(example.input_ids)
        bisect.insort(free_sizes, free)
        rows_by_free_size[free].append(row)
    return rows
