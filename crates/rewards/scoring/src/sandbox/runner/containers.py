"""Reads and replaces the content of the mutable objects that both processes keep a copy of."""

from __future__ import annotations

import collections
import itertools
import operator
import sys
import types
from array import array
from importlib import import_module
from typing import Any

from . import library

CLASSES = {kind.__name__: kind for kind in (*library.CONTAINERS, array, types.SimpleNamespace)}
KINDS = {kind: name for name, kind in CLASSES.items()}
SEQUENCES = ("list", "set", "deque")
BUFFERS = ("bytearray", "array", "ndarray")
FRAMES = ("DataFrame", "Series")


def kind_of(value: Any) -> str | None:
    if "numpy" in sys.modules and type(value) is library.find("numpy", "ndarray"):
        return None if value.dtype.names else "ndarray"
    if "pandas" in sys.modules and type(value).__name__ in FRAMES:
        return type(value).__name__ if type(value) is library.find("pandas", type(value).__name__) else None
    return KINDS.get(type(value))


def layout_of(kind: str, value: Any) -> list[Any]:
    """Returns the properties that are fixed when the object is created."""
    if kind == "ndarray":
        return [value.shape, value.dtype.str]
    if kind == "deque":
        return [[], value.maxlen]
    return [value.typecode] if kind == "array" else []


def new_empty(kind: str, layout: list[Any]) -> Any:
    if kind in FRAMES:
        return getattr(import_module("pandas"), kind)(dtype=object)
    return import_module("numpy").zeros(*layout) if kind == "ndarray" else CLASSES[kind](*layout)


def items_of(kind: str, value: Any) -> list[Any]:
    if kind in SEQUENCES:
        return list(value)
    if kind in FRAMES:
        return import_module("runner.frames").items_of(value)
    if kind == "ndarray" and value.dtype.hasobject:
        return list(value.flat)
    if kind in BUFFERS:
        return [value.tobytes() if kind == "ndarray" else bytes(value)]

    mapping = value if isinstance(value, dict) else vars(value)
    items = list(itertools.chain.from_iterable(mapping.items()))
    return [*items, value.default_factory] if kind == "defaultdict" else items


def fill(kind: str, target: Any, items: list[Any]) -> None:
    if kind == "ndarray":
        fill_ndarray(target, items)
    elif kind in FRAMES:
        import_module("runner.frames").fill(target, items)
    elif kind in BUFFERS:
        target[:] = array(target.typecode, items[0]) if kind == "array" else items[0]
    elif kind == "set":
        # Hashing an item may be a request, during which the target must still be as it was.
        content = set(items)
        target.clear()
        target.update(content)
    elif kind in SEQUENCES:
        target.clear()
        target.extend(items)
    else:
        fill_mapping(target if isinstance(target, dict) else vars(target), items)


def fill_mapping(target: dict[Any, Any], items: list[Any]) -> None:
    content = dict(zip(items[::2], items[1::2], strict=False))
    if isinstance(target, collections.defaultdict):
        target.default_factory = items[-1]
    target.clear()
    target.update(content)


def fill_ndarray(target: Any, items: list[Any]) -> None:
    if target.dtype.hasobject:
        for place, item in enumerate(items):
            target.flat[place] = item
    elif target.size:
        target.flat = import_module("numpy").frombuffer(items[0], target.dtype)


class Shared:
    """An object with the content that the other process last knew it to have."""

    def __init__(self, kind: str, value: Any) -> None:
        self.kind, self.value = kind, value
        self.known = items_of(kind, value)

    def has_changed(self) -> bool:
        items = items_of(self.kind, self.value)
        if self.kind in BUFFERS and items and type(items[0]) is bytes:
            return items != self.known
        return len(items) != len(self.known) or not all(map(operator.is_, items, self.known))

    def references(self) -> int:
        return sys.getrefcount(self.value)


# The number of references to an object that nothing but the runner uses.
UNUSED = Shared("list", []).references()
