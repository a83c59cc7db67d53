"""Reads the rows of a dataset object, and writes them for Tina once they are tokenized."""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from tina_rl._binary import UnsupportedError
from tina_rl._output import notify

Row = Mapping[str, Any]
Encoded = TypeVar("Encoded")

_PROGRESS_SECONDS = 10


def read_rows(dataset: Any, name: str, limit: int | None = None) -> Sequence[Row]:
    """Returns rows that can be indexed, and that are the same each time.

    A stream is read up to `limit` rows, or to its end if `limit` is `None`.
    """
    check_dataset(dataset, name)
    rows: Sequence[Row]
    if is_stream(dataset):
        rows = list(itertools.islice(dataset, limit))
    elif hasattr(dataset, "column_names") and dataset.format["type"] != "custom":
        rows = dataset  # A `datasets.Dataset` stays on disk.
    else:
        # Other datasets may generate a different row each time, so each row is read only once.
        rows = [dataset[index] for index in range(len(dataset))]
    if len(rows) == 0:
        raise ValueError(f"{name} has no rows")
    check_row(rows[0], name)
    return rows


def check_dataset(dataset: Any, name: str) -> None:
    if dataset is None:
        raise ValueError(f"{name} is required")
    if isinstance(dataset, Mapping):
        raise TypeError(f"{name} has the splits or columns {list(dataset)}; pass one dataset, such as dataset['train']")


def check_row(row: Row, name: str) -> None:
    if {"image", "images"} & set(row):
        raise UnsupportedError(f"{name} has a column of images, and Tina trains only on text")


def is_stream(dataset: Any) -> bool:
    return not hasattr(dataset, "__len__") or not hasattr(dataset, "__getitem__")


def encode_rows(rows: Sequence[Row], name: str, encode: Callable[[Row], Encoded]) -> list[Encoded]:
    """Applies `encode` to each row. An error names the row."""
    encoded: list[Encoded] = []
    reported = time.monotonic()
    for index, row in enumerate(rows):
        try:
            encoded.append(encode(row))
        except UnsupportedError as error:
            raise UnsupportedError(f"row {index} of {name}: {error}") from None
        except Exception as error:
            raise ValueError(f"row {index} of {name} can't be tokenized: {error}") from error
        if time.monotonic() - reported > _PROGRESS_SECONDS:
            notify(f"tokenizing {name}: {index + 1} of {len(rows)} rows")
            reported = time.monotonic()
    return encoded


def write_rows(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Writes the rows with their index as `id`, by which Tina's events refer to them."""
    with path.open("w", encoding="utf-8") as file:
        for index, row in enumerate(rows):
            file.write(json.dumps({"id": index, **row}, separators=(",", ":")) + "\n")
