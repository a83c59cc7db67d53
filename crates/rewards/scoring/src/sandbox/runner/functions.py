"""Calls a test function, and notices if that doesn't run its body."""

from __future__ import annotations

import types
from collections.abc import Callable
from importlib import import_module
from typing import Any


def call_test(function: Callable[..., Any], arguments: dict[str, Any]) -> None:
    """Runs an async test in an event loop of its own, as pytest's plugins for asyncio do."""
    result = function(**arguments)
    if type(result) is types.CoroutineType:
        result = import_module("asyncio").run(result)

    if type(result) in (types.GeneratorType, types.AsyncGeneratorType):
        raise NotImplementedError(f"{function.__name__} has a yield, so its body is never run")
    if result is False:
        # pytest would only warn, and so pay wrong code.
        raise AssertionError("the test returned False")
