"""Runs the script's `async` reward functions and tools."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import Awaitable, Sequence
from typing import Any


def await_all(values: Sequence[Any], *, return_exceptions: bool = False) -> list[Any]:
    """Replaces each awaitable by its result. They run concurrently."""
    results = list(values)
    waiting = {at: value for at, value in enumerate(results) if inspect.isawaitable(value)}
    if not waiting:
        return results
    future = asyncio.run_coroutine_threadsafe(_gather(list(waiting.values()), return_exceptions), _event_loop())
    try:
        for at, result in zip(waiting, future.result(), strict=True):
            results[at] = result
    finally:
        future.cancel()
    return results


async def _gather(awaitables: list[Awaitable[Any]], return_exceptions: bool) -> list[Any]:
    return await asyncio.gather(*awaitables, return_exceptions=return_exceptions)


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """The loop has a thread of its own, because a notebook's main thread already has a running loop."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="tina-async", daemon=True).start()
    return loop
