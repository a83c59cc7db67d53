"""Sends JSON messages over pipes. Nothing is buffered, so a forked process inherits no part of a later message."""

from __future__ import annotations

import json
import os
from collections.abc import Callable

# The runner binds such functions when it starts, so that a test which mocks them doesn't affect it.
from os import read, write
from typing import Any

LENGTH_BYTES = 8
# The descriptors that lead to the coordinator. The standard streams belong to the tests.
JOBS, REPORTS = 3, 4

to_json = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode
from_json = json.JSONDecoder().decode


def take_standard_streams() -> None:
    os.dup2(0, JOBS, inheritable=False)
    os.dup2(1, REPORTS, inheritable=False)

    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, 0)
    os.dup2(nothing, 1)
    os.close(nothing)


def write_all(descriptor: int, data: bytes, wait: Callable[[], None] = lambda: None) -> None:
    rest = memoryview(data)
    while rest:
        wait()
        rest = rest[write(descriptor, rest) :]


def report(**fields: Any) -> None:
    write_all(REPORTS, to_json(fields).encode() + b"\n")


def send(descriptor: int, message: Any, wait: Callable[[], None] = lambda: None) -> None:
    """Writes one message. `wait` is called before each write, and may raise an exception to give up."""
    data = to_json(message).encode()
    write_all(descriptor, len(data).to_bytes(LENGTH_BYTES, "little") + data, wait)


def read_exactly(descriptor: int, count: int, wait: Callable[[], None]) -> bytearray:
    data = bytearray()
    while len(data) < count:
        wait()
        part = read(descriptor, min(count - len(data), 1 << 16))
        if not part:
            raise EOFError
        data += part
    return data


def receive(descriptor: int, wait: Callable[[], None] = lambda: None, max_bytes: int | None = None) -> Any:
    """Reads one message. `wait` is called before each read, and may raise an exception to give up."""
    length = int.from_bytes(read_exactly(descriptor, LENGTH_BYTES, wait), "little")
    if max_bytes is not None and length > max_bytes:
        raise ValueError(f"a message of {length} bytes is too long")
    return from_json(read_exactly(descriptor, length, wait).decode())
