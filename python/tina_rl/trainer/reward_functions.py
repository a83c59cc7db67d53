"""Calls the script's reward functions exactly as TRL does."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl.trainer.awaiting import await_all

RewardFunction = Callable[..., Any]


def check_functions(functions: Sequence[Any]) -> None:
    if not functions:
        raise ValueError("reward_funcs is required, unless an environment has a method get_reward")
    for function in functions:
        if isinstance(function, str) or hasattr(function, "named_parameters"):
            raise UnsupportedError("Tina doesn't support a reward model in reward_funcs; call it from a function")
        if not callable(function):
            raise TypeError(f"reward_funcs must be functions, but one is {function!r}")


def function_names(functions: Sequence[RewardFunction]) -> list[str]:
    """Names each function. Equal names, such as those of lambdas, are numbered."""
    names: list[str] = []
    for function in functions:
        while isinstance(function, functools.partial):
            function = function.func
        name = stem = getattr(function, "__name__", type(function).__name__)
        number = 1
        while name in names:
            number += 1
            name = f"{stem}_{number}"
        names.append(name)
    return names


def call_functions(functions: Sequence[RewardFunction], arguments: dict[str, Any]) -> list[list[float | None]]:
    """Calls plain functions on this thread, because libraries such as math-verify rely on signals."""
    results = await_all([function(**arguments) for function in functions])
    count = len(arguments["completions"])
    return [
        _check_rewards(name, result, count) for name, result in zip(function_names(functions), results, strict=True)
    ]


def _check_rewards(name: str, result: Any, count: int) -> list[float | None]:
    try:
        values = [math.nan if value is None else float(value) for value in result]
    except (TypeError, ValueError) as error:
        raise TypeError(f"the reward function {name} must return a list of numbers or None: {error}") from error
    if len(values) != count:
        raise ValueError(f"the reward function {name} returned {len(values)} rewards for {count} completions")
    if any(math.isinf(value) for value in values):
        raise ValueError(f"the reward function {name} returned an infinite reward")
    return [None if math.isnan(value) else value for value in values]
