"""The user's reward, in each form that Tina accepts. A sequence copies this file, and edits `SCALE`.

Like many real rewards, it rejects some completions by itself, and asks a service about the others.
"""

import functools
import json
import os
import sys
import zlib
from collections.abc import Callable
from typing import Any

SCALE = (0, 1)
requests = 0


def grade(text: str, low: float, high: float) -> float:
    level = max(0, zlib.crc32(text.encode()) % 8 - 3)
    return low + (high - low) * level / 4


def grade_all(texts: list[str]) -> list[float]:
    """`OUTAGE=FIRST:END` names the requests that the service fails, so an outage needs no clock."""
    global requests
    grades = [grade(text, *SCALE) for text in texts]
    if max(grades) > SCALE[0]:
        requests += 1
        first, end = map(int, os.environ.get("OUTAGE", "0:0").split(":"))
        if first <= requests < end:
            raise ConnectionError("the service is down")
    return grades


def single(data_source: str, solution_str: str, ground_truth: str, extra_info: Any = None) -> float:
    return grade_all([solution_str])[0]


def batch(completions: list[str], **columns: Any) -> list[float]:
    return grade_all(completions)


async def batch_async(completions: list[str], **columns: Any) -> list[float]:
    return grade_all(completions)


def with_client(function: Callable[..., float]) -> Callable[..., float]:
    @functools.wraps(function)
    def wrapper(*arguments: Any, **keywords: Any) -> float:
        return function(*arguments, client=grade_all, **keywords)

    return wrapper


@with_client
def decorated(data_source: str, solution_str: str, ground_truth: str, extra_info: Any, client: Any) -> float:
    return client([solution_str])[0]


def respond(request: dict[str, Any]) -> dict[str, Any]:
    try:
        return {"id": request["id"], "reward": grade_all([request["completion"]])[0]}
    except ConnectionError as error:
        return {"id": request["id"], "error": str(error)}


if __name__ == "__main__":
    for line in sys.stdin:
        print(json.dumps(respond(json.loads(line))), flush=True)
