"""Copies values between the tests and the solution.

Only data is copied, never behaviour: a subclass of `int` arrives as an `int`, without its `__eq__`. Anything that isn't
data stays where it is, and the other side gets a handle.

Mutable objects are listed in a table. A reply repeats the table of its request, so the tests see changes to their
arguments, and shared or cyclic references survive.
"""

from __future__ import annotations

import builtins
import collections
import importlib
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# A subclass comes before its base.
CONTAINERS: dict[str, Any] = {
    "Counter": collections.Counter,
    "OrderedDict": collections.OrderedDict,
    "dict": dict,
    "deque": collections.deque,
    "list": list,
    "set": set,
    "bytearray": bytearray,
}
TYPES = (
    "int",
    "float",
    "complex",
    "str",
    "bytes",
    "bool",
    "list",
    "tuple",
    "set",
    "frozenset",
    "dict",
    "type",
    "object",
)
# Classes whose instances are fully described by their text, each with its module and the method that parses the text.
PARSED = {
    "Fraction": ("fractions", None),
    "Decimal": ("decimal", None),
    "datetime": ("datetime", "fromisoformat"),
    "date": ("datetime", "fromisoformat"),
    "time": ("datetime", "fromisoformat"),
}


class Side:
    """What the tests or the solution do with objects that aren't plain data."""

    def is_copied(self, value: Any) -> bool:
        """Whether an object is copied by its attributes, as the nodes of a linked list that the tests define are."""
        raise NotImplementedError

    def new_instance(self, class_name: str) -> Any:
        raise NotImplementedError

    def to_handle(self, value: Any) -> list[Any]:
        raise NotImplementedError

    def from_handle(self, tag: str, fields: list[Any]) -> Any:
        raise NotImplementedError


def is_instance(value: Any, module: str, name: str) -> bool:
    """Like `isinstance`, but doesn't import a module that nobody has used."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name, ()))


class Exchange:
    """One request and its reply."""

    def __init__(self, side: Side) -> None:
        self.side = side
        self.objects: list[Any] = []
        self.places: dict[int, int] = {}

    def encode(self, value: Any) -> list[Any]:
        root = self._encode(value)
        # The list grows while it is traversed, so a long chain of objects needs no recursion.
        return [root, [self._entry(item) for item in self.objects]]

    def decode(self, message: list[Any]) -> Any:
        root, entries = message
        for kind, name, _ in entries[len(self.objects) :]:
            self._place(self.side.new_instance(name) if kind == "instance" else CONTAINERS[kind]())
        for target, (_, _, content) in zip(self.objects, entries, strict=True):
            self._fill(target, [self._decode(item) for item in content])
        return self._decode(root)

    def _place(self, value: Any) -> int:
        if id(value) not in self.places:
            self.places[id(value)] = len(self.objects)
            self.objects.append(value)
        return self.places[id(value)]

    def _entry(self, value: Any) -> list[Any]:
        kind = next((name for name, known in CONTAINERS.items() if isinstance(value, known)), "instance")
        items = vars(value) if kind == "instance" else value
        if isinstance(items, dict):
            items = [part for pair in items.items() for part in pair]
        return [kind, type(value).__name__, [self._encode(item) for item in items]]

    def _fill(self, target: Any, items: list[Any]) -> None:
        if not isinstance(target, tuple(CONTAINERS.values())):
            target = vars(target)
        target.clear()
        if isinstance(target, dict):
            for key, value in zip(items[::2], items[1::2], strict=True):
                target[key] = value
        elif isinstance(target, set):
            target.update(items)
        else:
            target.extend(items)

    def _encode(self, value: Any) -> Any:
        if value is None or isinstance(value, (str, bool, float)):
            return value
        if isinstance(value, int):
            # Python refuses to write very long integers in decimal.
            return value if int.bit_length(value) < 64 else ["int", hex(value)]
        if isinstance(value, tuple(CONTAINERS.values())) or self.side.is_copied(value):
            return ["object", self._place(value)]
        if isinstance(value, (tuple, frozenset)):
            return ["tuple" if isinstance(value, tuple) else "frozenset", *map(self._encode, value)]
        if isinstance(value, bytes):
            return ["bytes", value.hex()]
        if isinstance(value, complex):
            return ["complex", value.real, value.imag]
        if isinstance(value, range):
            return ["range", value.start, value.stop, value.step]
        if any(value is getattr(builtins, name) for name in TYPES):
            return ["type", value.__name__]
        return self._encode_library_value(value)

    def _encode_library_value(self, value: Any) -> Any:
        for name, (module, _) in PARSED.items():
            if is_instance(value, module, name):
                return ["parsed", name, str(value)]
        if is_instance(value, "datetime", "timedelta"):
            return ["timedelta", value.days, value.seconds, value.microseconds]
        if is_instance(value, "numpy", "generic"):
            return self._encode(value.item())
        if is_instance(value, "numpy", "ndarray"):
            return ["ndarray", str(value.dtype), *map(self._encode, value.flatten().tolist()), value.shape]
        return self.side.to_handle(value)

    def _decode(self, value: Any) -> Any:
        if not isinstance(value, list):
            return value
        tag, *fields = value
        if tag == "object":
            return self.objects[fields[0]]
        if tag in ("tuple", "frozenset"):
            return getattr(builtins, tag)(map(self._decode, fields))
        if tag in ("complex", "range"):
            return getattr(builtins, tag)(*fields)
        if tag == "int":
            return int(fields[0], 16)
        if tag == "bytes":
            return bytes.fromhex(fields[0])
        if tag == "type" and fields[0] in TYPES:
            return getattr(builtins, fields[0])
        if tag == "parsed":
            module, method = PARSED[fields[0]]
            parse = getattr(importlib.import_module(module), fields[0])
            return (getattr(parse, method) if method else parse)(fields[1])
        if tag == "timedelta":
            return importlib.import_module("datetime").timedelta(*fields)
        if tag == "ndarray":
            items = [self._decode(item) for item in fields[1:-1]]
            return importlib.import_module("numpy").array(items, dtype=fields[0]).reshape(fields[-1])
        return self.side.from_handle(tag, fields)
