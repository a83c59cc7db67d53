"""Reads the rows of a step only when it begins, so that streams and transforms can follow a curriculum."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

from tina_rl._order import prompt_batches
from tina_rl._rows import Row, is_stream

# A run may sample a step again, after its learner has crashed and fallen back to a checkpoint.
_KEPT_STEPS = 128


def is_dynamic(dataset: Any) -> bool:
    """Whether the rows may depend on when they are read."""
    if is_stream(dataset):
        return True
    if hasattr(dataset, "column_names"):
        return bool(dataset.format["type"] == "custom")
    return not isinstance(dataset, Sequence)


class RowBatches:
    def __init__(self, dataset: Any, size: int, seed: int | None) -> None:
        """The rows aren't shuffled if `seed` is `None`."""
        self._dataset = dataset
        self._is_stream = is_stream(dataset)
        # A stream's batches have rows, and those of other datasets have row numbers.
        self._batches: Iterator[Sequence[Any]]
        if self._is_stream:
            self._batches = _stream_batches(dataset, size, seed)
        else:
            self._batches = prompt_batches(len(dataset), size, seed)
        self._recent: dict[int, Sequence[Any]] = {}
        self._last_step = 0

    def rows(self, step: int) -> list[Row]:
        while self._last_step < step:
            self._last_step += 1
            self._recent[self._last_step] = next(self._batches)
            self._recent.pop(self._last_step - _KEPT_STEPS, None)
        batch = self._recent[step]
        return list(batch) if self._is_stream else [self._dataset[number] for number in batch]


def _stream_batches(stream: Any, size: int, seed: int | None) -> Iterator[list[Row]]:
    if seed is not None and hasattr(stream, "set_epoch") and hasattr(stream, "shuffle"):
        stream = stream.shuffle(seed=seed)
    if isinstance(stream, Iterator):
        stream = itertools.cycle(stream)  # A generator can't be started again.
    for epoch in itertools.count():
        if hasattr(stream, "set_epoch"):
            stream.set_epoch(epoch)
        rows = iter(stream)
        batch = list(itertools.islice(rows, size))
        if not batch:
            raise ValueError("train_dataset has no rows")
        # A stream that is shorter than a batch is repeated. Otherwise, the rows that don't fill a batch sit out.
        batch = list(itertools.islice(itertools.cycle(batch), size))
        while len(batch) == size:
            yield batch
            batch = list(itertools.islice(rows, size))
