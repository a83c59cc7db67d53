"""Encodes the values that pass between the tests and the solution.

Only data is copied, never behaviour. Any other object stays in its process, and the other one gets a proxy.

Both processes keep a numbered copy of each list, dict or other mutable container for as long as both use it. Every
message carries the changes to these copies. So the tests see changes to their arguments, also in later calls, and
shared or cyclic references survive.
"""

from __future__ import annotations

import itertools
import sys
from importlib import import_module
from typing import Any

from . import containers, library
from .containers import Shared
from .objects import Objects

PLAIN = {type(None), bool, float, str}
# Python refuses to write very long integers in decimal.
MAX_PLAIN_INTEGER = 1 << 64
# Looking for changes costs the solution time. After comparing this many items, the copies become independent.
MAX_COMPARED_ITEMS = 5_000_000
ITEMS_PER_CONTAINER = 25


class Codec:
    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self.shared: dict[int, Shared] = {}
        self.numbers: dict[int, int] = {}
        self.new_numbers = itertools.count(objects.first_number, 2)
        self.compared_items = 0

    def encode(self, value: Any, *, is_nested: bool, ends_call: bool) -> dict[str, Any]:
        """Encodes a message. `is_nested` is true during a callback, and `ends_call` for the solution's final reply."""
        if not self.shared:
            self.compared_items = 0
        is_over_budget = self.compared_items > MAX_COMPARED_ITEMS
        looks_for_changes = not (is_over_budget and is_nested)

        encoder = Encoder(self, self._changed() if looks_for_changes else [])
        message = encoder.message(value)
        message["released"] = self._release(everything=is_over_budget and ends_call) if looks_for_changes else []
        return message

    def decode(self, message: dict[str, Any]) -> Any:
        value = Decoder(self).value(message)
        if not self.shared:
            self.compared_items = 0
        return value

    def add(self, number: int, entry: Shared) -> None:
        self.shared[number] = entry
        self.numbers[id(entry.value)] = number

    def remove(self, number: int) -> Shared:
        entry = self.shared.pop(number)
        self.numbers.pop(id(entry.value), None)
        return entry

    def _changed(self) -> list[int]:
        self.compared_items += sum(ITEMS_PER_CONTAINER + len(entry.known) for entry in self.shared.values())
        return [number for number, entry in self.shared.items() if entry.has_changed()]

    def _release(self, *, everything: bool) -> list[int]:
        """A container comes before its items, so releasing it lets them be released in the same pass."""
        released = []
        for number in list(self.shared):
            if everything or self.shared[number].references() <= containers.UNUSED:
                self.remove(number)
                released.append(number)
        return released


class Encoder:
    """Writes one message."""

    def __init__(self, codec: Codec, changed: list[int]) -> None:
        self.codec, self.objects, self.changed = codec, codec.objects, changed
        self.created: list[Any] = []
        self.described: list[Any] = []

    def message(self, value: Any) -> dict[str, Any]:
        root = self.encode(value)
        contents = []
        # The list grows while it is traversed, so a long chain of objects needs no recursion.
        for number in self.changed:
            entry = self.codec.shared[number]
            entry.known = containers.items_of(entry.kind, entry.value)
            contents.append([number, self.encode_all(entry.known)])
        return {"root": root, "created": self.created, "described": self.described, "contents": contents}

    def encode_all(self, items: Any) -> Any:
        kinds = set(map(type, items))
        if kinds <= PLAIN or kinds == {int} and max(map(abs, items)) < MAX_PLAIN_INTEGER:
            return items
        return [self.encode(item) for item in items]

    def encode(self, value: Any) -> Any:
        kind = type(value)
        if kind in PLAIN:
            return value
        if kind is int:
            return value if abs(value) < MAX_PLAIN_INTEGER else ["int", hex(value)]
        if kind is tuple or kind is frozenset:
            return [kind.__name__, self.encode_all(list(value))]
        if kind is bytes:
            return ["bytes", value.hex()]
        if (number := self.objects.number_of(value)) is not None:
            return ["object", number]

        if container := containers.kind_of(value):
            return self._share(container, value)
        if self.objects.is_copied(value):
            return self._share("instance", value)
        if library.is_copied(key := library.key_of(kind)):
            return ["library", key, self.encode_all(library.ARGUMENTS[key](value))]
        if "numpy" in sys.modules and issubclass(kind, library.find("numpy", "generic") or ()):
            return ["scalar", value.dtype.str, value.tobytes().hex()]
        return ["object", self.objects.describe(value, self.encode, self.described)]

    def _share(self, kind: str, value: Any) -> list[Any]:
        number = self.codec.numbers.get(id(value))
        if number is None:
            number = next(self.codec.new_numbers)
            self.codec.add(number, Shared(kind, value))
            layout = [type(value).__name__] if kind == "instance" else containers.layout_of(kind, value)
            self.created.append([number, kind, layout])
            self.changed.append(number)
        return ["shared", number]


class Decoder:
    """Reads one message. Hashing a proxy is a request, so other messages may pass while it does."""

    def __init__(self, codec: Codec) -> None:
        self.codec, self.objects = codec, codec.objects
        self.released: dict[int, Shared] = {}

    def value(self, message: dict[str, Any]) -> Any:
        for number, kind, layout in message["created"]:
            empty = self.objects.new_copy(*layout) if kind == "instance" else containers.new_empty(kind, layout)
            self.codec.add(number, Shared(kind, empty))
        # These references keep other messages from releasing an object that is yet to be used.
        in_use = [entry.value for entry in self.codec.shared.values()]
        self.released = {number: self.codec.remove(number) for number in message["released"]}

        for description in message["described"]:
            self.objects.add_described(description, self.decode)
        # Items come before their container, because a set needs the fields of an instance for its hash.
        for number, items in reversed(message["contents"]):
            entry = self._entry(number)
            containers.fill(entry.kind, entry.value, self.decode_all(items))
            entry.known = containers.items_of(entry.kind, entry.value)

        root = self.decode(message["root"])
        in_use.clear()
        return root

    def decode_all(self, items: list[Any]) -> list[Any]:
        return [self.decode(item) for item in items] if list in set(map(type, items)) else items

    def decode(self, value: Any) -> Any:
        if type(value) is not list:
            return value
        tag, first, *rest = value
        if tag == "tuple":
            return tuple(self.decode_all(first))
        if tag == "shared":
            return self._entry(first).value
        if tag == "object":
            return self.objects.received(first)
        if tag == "frozenset":
            return frozenset(self.decode_all(first))
        if tag == "int":
            return int(first, 16)
        if tag == "bytes":
            return bytes.fromhex(first)
        if tag == "scalar":
            return import_module("numpy").frombuffer(bytes.fromhex(rest[0]), first)[0]
        return library.construct(first, self.decode_all(rest[0]))

    def _entry(self, number: int) -> Shared:
        return self.released.get(number) or self.codec.shared[number]
