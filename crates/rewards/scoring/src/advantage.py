"""Calls `compute_advantages` of the user's file on one step, and checks its result.

Its one argument is JSON with the folder of the run's copies of the code. Standard input has one JSON request.
Standard output gets a list of advantages for each completion, group by group.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from importlib.abc import SourceLoader
from types import ModuleType
from typing import Any

from pinned_sources import pin_imports

# The learner computes in float32.
MAX_ADVANTAGE = 1e30


class SnapshotLoader(SourceLoader):
    """Imports a file as it was when the run started."""

    def __init__(self, path: str, source: str) -> None:
        self.path = path
        self.source = source

    def get_filename(self, fullname: str) -> str:
        return self.path

    def get_data(self, path: str) -> bytes:
        return self.source.encode()


def load_function(path: str, source: str) -> Callable[..., Any]:
    # The file can import its neighbours.
    sys.path.insert(0, os.path.dirname(os.path.abspath(path)))
    module = ModuleType("tina_advantage")
    module.__file__ = path
    sys.modules[module.__name__] = module
    SnapshotLoader(path, source).exec_module(module)

    function: Callable[..., Any] | None = getattr(module, "compute_advantages", None)
    if function is None:
        sys.exit("the file must define compute_advantages(groups, step)")
    return function


def plain(value: Any) -> Any:
    """Converts NumPy's arrays and PyTorch's tensors to Python's lists and numbers."""
    return value.tolist() if hasattr(value, "tolist") else value


def one_for_each(value: Any, count: int, unit: str, place: str) -> list[Any]:
    value = plain(value)
    if not isinstance(value, (list, tuple)):
        sys.exit(f"{place} must be a list with an entry for each {unit}, not {type(value).__name__}")
    if len(value) != count:
        sys.exit(f"{place} has {len(value)} entries, but needs {count}: one for each {unit}")
    return [plain(entry) for entry in value]


def completion_advantages(value: Any, tokens: int, place: str) -> list[float]:
    values = one_for_each(value, tokens, "token", place) if isinstance(value, (list, tuple)) else [value]
    for advantage in values:
        if not isinstance(advantage, (int, float)) or not abs(advantage) < MAX_ADVANTAGE:
            sys.exit(f"{place} has {advantage!r}, but an advantage must be a finite number")
    return [float(advantage) for advantage in values]


def main() -> None:
    pin_imports(json.loads(sys.argv.pop())["kept_sources"])
    request = json.load(sys.stdin.buffer)
    # Whatever the function prints goes to the log.
    response = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)

    function = load_function(request["path"], request["source"])
    groups = request["groups"]
    # The function may change its argument.
    lengths = [[len(ids) for ids in group["token_ids"]] for group in groups]
    result = function(groups, request["step"]) if groups else []

    advantages = []
    for number, group in enumerate(one_for_each(result, len(lengths), "group", "the result")):
        for index, value in enumerate(one_for_each(group, len(lengths[number]), "completion", f"result[{number}]")):
            advantages.append(completion_advantages(value, lengths[number][index], f"result[{number}][{index}]"))
    with response:
        response.write(json.dumps(advantages))
