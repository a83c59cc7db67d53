"""The script's `tools`, and the environments that its `environment_factory` creates."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._rows import Row
from tina_rl.trainer.awaiting import await_all
from tina_rl.trainer.reward_functions import RewardFunction

Tool = Callable[..., Any]
Message = dict[str, Any]


@dataclass(frozen=True)
class ToolResult:
    message: Message
    has_failed: bool


class Environments:
    """Keeps a pool of environments, because creating one may mean connecting to a server."""

    def __init__(self, factory: Any) -> None:
        # With several factories, a row names its own in the column `environment`.
        self.are_named = isinstance(factory, Mapping)
        self._factories = dict(factory) if self.are_named else {None: factory}
        self._pools = {name: [create()] for name, create in self._factories.items()}
        for environment in self.one_of_each():
            if not callable(getattr(environment, "reset", None)):
                raise TypeError(f"environment_factory returned a {type(environment).__name__}, which has no reset()")

    def one_of_each(self) -> list[Any]:
        return [pool[0] for pool in self._pools.values()]

    def reward_functions(self) -> list[RewardFunction]:
        kinds = dict.fromkeys(type(environment) for environment in self.one_of_each())
        return [_reward_function(kind) for kind in kinds if hasattr(kind, "get_reward")]

    def assign(self, rows: Sequence[Row]) -> list[Any]:
        """Returns an environment of its own for each row."""
        used: Counter[Any] = Counter()
        environments = []
        for row in rows:
            name = row.get("environment") if self.are_named else None
            if name not in self._factories:
                raise ValueError(f"a row has environment={name!r}, but environment_factory has {list(self._factories)}")
            pool = self._pools[name]
            if used[name] == len(pool):
                pool.append(self._factories[name]())
            environments.append(pool[used[name]])
            used[name] += 1
        return environments

    def reset(self, environment: Any, row: Row) -> Any:
        """Starts an episode, and returns its prompt, which ends with the environment's first observation."""
        prompt = row.get("prompt", [{"role": "user", "content": ""}])
        arguments = {name: value for name, value in row.items() if not (self.are_named and name == "environment")}
        [observation] = await_all([environment.reset(**arguments)])
        if observation is None:
            return prompt
        if isinstance(prompt, str):
            return prompt + observation
        content = prompt[-1]["content"]
        if isinstance(content, list) or isinstance(observation, list):
            content, observation = _text_parts(content), _text_parts(observation)
        return [*prompt[:-1], {**prompt[-1], "content": content + observation}]


def methods_of(environment: Any) -> list[Tool]:
    """Returns an environment's tools, which are its public methods."""
    names = [name for name, _ in inspect.getmembers(type(environment), inspect.isfunction)]
    return [getattr(environment, name) for name in names if name[0] != "_" and name not in ("reset", "get_reward")]


def call_tools(turns: Sequence[tuple[Sequence[Message], Sequence[Tool]]]) -> list[list[ToolResult]]:
    """Executes the calls of each turn with that turn's tools. A tool's exception becomes its result.

    As in TRL, `async` tools run concurrently after all others, and their results come last in a turn.
    """
    outcomes = [[(call, _call(call, tools)) for call in calls] for calls, tools in turns]
    for turn in outcomes:
        turn.sort(key=lambda pair: inspect.isawaitable(pair[1]))
    values = iter(await_all([value for turn in outcomes for _, value in turn], return_exceptions=True))
    return [[_result(call, next(values)) for call, _ in turn] for turn in outcomes]


def _call(call: Message, tools: Sequence[Tool]) -> Any:
    if call.get("type") != "function":
        return ValueError(f"Unsupported tool call type: {call.get('type')}")
    name, arguments = call["function"]["name"], call["function"]["arguments"]
    tool = {tool.__name__: tool for tool in tools}.get(name)
    if tool is None:
        # The model is trained on this text, so it is the same as in TRL.
        return ValueError(f"Tool {name} not found.")
    try:
        return tool(**arguments)
    except Exception as error:  # noqa: BLE001 (The model reads whatever a tool raises.)
        return error


def _result(call: Message, value: Any) -> ToolResult:
    has_failed = isinstance(value, Exception)
    content = {"error": str(value)} if has_failed else value
    name = call.get("function", call).get("name", "unknown")
    message = {
        "role": "tool",
        "name": name,
        "content": _text_parts(content) if isinstance(content, list) else str(content),
    }
    return ToolResult(message, has_failed)


def _text_parts(content: Any) -> list[Any]:
    parts = content if isinstance(content, list) else [{"type": "text", "text": content}]
    if any(isinstance(part, dict) and part.get("type") == "image" for part in parts):
        raise UnsupportedError("a tool or environment returned an image, and Tina trains only on text")
    return parts


def _reward_function(kind: Any) -> RewardFunction:
    def get_reward(environments: list[Any], **_: Any) -> list[Any]:
        # Rewards are awaited one by one, as in TRL, because environments may share a connection.
        return [await_all([one.get_reward()])[0] if type(one) is kind else None for one in environments]

    get_reward.__name__ = kind.__name__
    return get_reward
