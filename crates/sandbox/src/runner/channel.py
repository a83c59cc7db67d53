"""Sends JSON messages over pipes. Nothing is buffered, so a forked process inherits no part of a later message."""

from __future__ import annotations

import _json
import os

# Importing `typing` would slow down every start.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

LENGTH_BYTES = 8


class ScannerOptions:
    strict = True
    object_hook = object_pairs_hook = None
    parse_int, parse_float, parse_constant = int, float, float


# These are the compiled parts of the `json` module. Importing all of it would be a tenth of each start.
SCAN: Any = _json.make_scanner(ScannerOptions)  # type: ignore[arg-type]
ENCODE: Any = _json.make_encoder(None, repr, _json.encode_basestring_ascii, None, ":", ",", False, False, True)


def to_json(value: Any) -> bytes:
    return "".join(ENCODE(value, 0)).encode()


def from_json(data: bytearray) -> Any:
    try:
        return SCAN(data.decode(), 0)[0]
    except StopIteration:
        raise ValueError("a message is not valid JSON") from None


def send(descriptor: int, message: Any, wait: Callable[[], None] = lambda: None) -> None:
    """Writes one message. `wait` is called before each write, and may raise an exception to give up."""
    data = to_json(message)
    rest = memoryview(len(data).to_bytes(LENGTH_BYTES, "little") + data)
    while rest:
        wait()
        rest = rest[os.write(descriptor, rest) :]


def receive(descriptor: int, wait: Callable[[], None] = lambda: None, max_bytes: int | None = None) -> Any:
    """Reads one message. `wait` is called before each read, and may raise an exception to give up."""

    def read(count: int) -> bytearray:
        data = bytearray()
        while len(data) < count:
            wait()
            part = os.read(descriptor, min(count - len(data), 1 << 20))
            if not part:
                raise EOFError
            data += part
        return data

    length = int.from_bytes(read(LENGTH_BYTES), "little")
    if max_bytes is not None and length > max_bytes:
        raise ValueError(f"a message of {length} bytes is too long")
    return from_json(read(length))
