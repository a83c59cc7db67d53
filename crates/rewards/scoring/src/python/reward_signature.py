"""Finds out how a callable wants to be called: as in verl, as in TRL, or not as a reward at all."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Collection
from typing import Any

VERL_ARGUMENTS = ("data_source", "solution_str", "ground_truth", "extra_info")
FINAL_ANSWER = "final_answer"
TRL_PARAMETERS = {"completions", "completion_ids"}
REWARD_PARAMETERS = {*TRL_PARAMETERS, *VERL_ARGUMENTS, "solution_strs", FINAL_ANSWER}
VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
MAX_DECORATORS = 8


def inner_callables(function: object) -> list[Callable[..., Any]]:
    """Returns what a decorator without `functools.wraps` may hide: in its closure, or in its attributes."""
    values = list(getattr(function, "__dict__", {}).values())
    for cell in getattr(function, "__closure__", None) or ():
        # A cell is empty until its variable is assigned.
        with contextlib.suppress(ValueError):
            values.append(cell.cell_contents)
    return [value for value in values if callable(value) and not inspect.isclass(value)]


class Signature:
    """The parameters of a function, a partial or a callable object, seen through its decorators."""

    def __init__(self, function: Callable[..., Any], depth: int = 0) -> None:
        self.parameters = inspect.signature(function).parameters
        self.is_decorated = hasattr(function, "__wrapped__")
        self.hides_function = False
        # The keys with which the function reads its own `**kwargs` are among these.
        self.constants = getattr(getattr(function, "__code__", None), "co_consts", ())

        if self.is_decorated and not self.is_reward():
            # A decorator may turn a function with other parameters into a reward.
            outer = inspect.signature(function, follow_wrapped=False).parameters
            if REWARD_PARAMETERS & set(outer):
                self.parameters = outer
        if self.is_opaque() and not self.is_trl() and depth < MAX_DECORATORS:
            self.look_inside(function, depth)

    def look_inside(self, function: Callable[..., Any], depth: int) -> None:
        for inner in inner_callables(function):
            try:
                signature = Signature(inner, depth + 1)
            except (TypeError, ValueError):
                continue
            if signature.is_reward():
                self.parameters = signature.parameters
                self.constants += signature.constants if signature.is_opaque() else ()
                self.is_decorated = self.hides_function = True
                return

    def is_opaque(self) -> bool:
        """Whether there are only `*args` and `**kwargs`."""
        return bool(self.parameters) and all(parameter.kind in VARIADIC for parameter in self.parameters.values())

    def is_trl(self) -> bool:
        if self.is_opaque():
            return any(name in self.constants for name in TRL_PARAMETERS)
        if "completions" in self.parameters:
            return True
        # A verl function may get `completion_ids` from the reward's `kwargs`.
        return "completion_ids" in self.parameters and "solution_str" not in self.parameters

    def is_reward(self) -> bool:
        return self.is_trl() or bool(REWARD_PARAMETERS & set(self.parameters))

    def accepts(self, name: str) -> bool:
        has_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in self.parameters.values())
        is_read_by_decorator = self.hides_function and name in self.constants
        return has_kwargs or name in self.parameters or is_read_by_decorator

    def missing(self, given: Collection[str]) -> list[str]:
        """Returns the required parameters that aren't `given`."""
        return [
            name
            for name, parameter in self.parameters.items()
            if name not in given and parameter.default is parameter.empty and parameter.kind not in VARIADIC
        ]

    def solution_parameter(self) -> str:
        """verl calls its scorers for one task by position, so they may name the completion freely."""
        names = list(self.parameters)
        if names[1:2] == ["ground_truth"] and names[0] not in REWARD_PARAMETERS and "solution_str" not in names:
            return names[0]
        return "solution_str"
