"""One end of the connection between the tests and the solution.

Either end sends requests about the other's objects. While it waits for the reply, it answers the requests that come
back, such as the calls of a function that it has passed.
"""

from __future__ import annotations

import operator
from _thread import RLock
from collections.abc import Callable
from importlib import import_module
from types import FrameType
from typing import Any

from . import library, proxies
from .objects import Objects
from .values import Codec


class Interruption(BaseException):
    """Ends a test. This is no `Exception`, so that tests which expect one don't catch it."""


def call_special(value: Any, name: str, *operands: Any) -> Any:
    """Calls a special method as an operator does, which ignores the attributes of the instance."""
    kind = type(value)
    owner = next((base for base in kind.__mro__ if name in vars(base)), None)
    if owner is None or name not in proxies.SPECIAL_METHODS:
        raise TypeError(f"{kind.__name__!r} object has no method {name}")
    return bound(vars(owner)[name], value, kind)(*operands)


def bound(member: Any, instance: Any, kind: type) -> Any:
    bind = getattr(type(member), "__get__", None)
    return bind(member, instance, kind) if bind else member


class Tasks:
    """The awaitables that run for the other process."""

    def __init__(self) -> None:
        self.tasks: list[Any] = []
        self.own_loop: Any = None

    def start(self, awaitable: Any) -> int:
        async def wait() -> Any:
            return await awaitable

        asyncio = import_module("asyncio")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = self.own_loop = self.own_loop or asyncio.new_event_loop()
        self.tasks.append(loop.create_task(wait()))
        return len(self.tasks) - 1

    def poll(self, number: int) -> tuple[Any, ...]:
        """Returns the task's result in a tuple, which is empty until it is done."""
        task = self.tasks[number]
        if task.get_loop() is self.own_loop and not self.own_loop.is_running():
            self.own_loop.call_soon(self.own_loop.stop)
            self.own_loop.run_forever()
        return (task.result(),) if task.done() else ()

    def cancel(self, number: int) -> None:
        self.tasks[number].cancel()


class Peer:
    # Whether this is the tests' end, which can't trust the other.
    is_guarded = False

    def __init__(self) -> None:
        self.objects = Objects(self, first_number=int(self.is_guarded))
        self.codec = Codec(self.objects)
        # Only one thread at a time may use the connection.
        self.lock = RLock()
        self.depth = 0
        # The ids of the proxies that the tests have created by calling a class. Their operators are under test.
        self.constructed: set[int] = set()

        tasks = Tasks()
        self.operations: dict[str, Callable[..., Any]] = {
            "call": lambda function, arguments, keywords: function(*arguments, **dict(keywords)),
            "getattr": getattr,
            "setattr": setattr,
            "delattr": delattr,
            "getitem": operator.getitem,
            "special": call_special,
            "data": library.as_data,
            "copy": lambda value: import_module("copy").copy(value),
            "deepcopy": lambda value: import_module("copy").deepcopy(value),
            "start": tasks.start,
            "poll": tasks.poll,
            "cancel": tasks.cancel,
        }

    def write(self, message: dict[str, Any]) -> None:
        raise NotImplementedError

    def read(self) -> dict[str, Any]:
        raise NotImplementedError

    def take_side_effects(self) -> Any:
        """Returns what the other process must repeat, such as printed text or a new working folder."""
        raise NotImplementedError

    def apply_side_effects(self, effects: Any) -> None:
        raise NotImplementedError

    def find_named(self, module: str, name: str) -> Any:
        """Returns this process's own version of an importable object, or `None` if it needs a proxy."""
        raise NotImplementedError

    def common_class(self, name: str) -> Any:
        raise NotImplementedError

    def adopt_class(self, kind: type) -> None:
        """Is called with each new proxy class."""

    def count_waiting(self, seconds: float) -> None:
        """Is called before this process pauses for a task of the other."""

    def may_suppress(self, error: BaseException | None, frame: FrameType) -> bool:
        """Whether a context manager of the other process may suppress an exception in this frame."""
        return True

    def add_constructed(self, value: Any) -> None:
        if proxies.is_proxy(value):
            self.constructed.add(id(value))

    def call(self, function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        return self.request("call", function, arguments, tuple(keywords.items()))

    def request(self, operation: str, *operands: Any) -> Any:
        kind, value = self.exchange(operation, operands)
        if kind == "error":
            raise value
        return value

    def exchange(self, operation: str, operands: tuple[Any, ...]) -> tuple[str, Any]:
        """Returns the kind of the reply, which is "result" or "error", and its value."""
        with self.lock:
            self.send("request", (operation, operands))
            self.depth += 1
            try:
                while True:
                    kind, value = self.receive()
                    if kind != "request":
                        return kind, value
                    self.send(*self.answer(*value))
            finally:
                self.depth -= 1

    def answer(self, operation: str, operands: tuple[Any, ...]) -> tuple[str, Any]:
        try:
            return "result", self.perform(operation, operands)
        except Interruption:
            raise
        except BaseException as error:  # noqa: BLE001
            return "error", error

    def perform(self, operation: str, operands: tuple[Any, ...]) -> Any:
        return self.operations[operation](*operands)

    def send(self, kind: str, value: Any) -> None:
        ends_call = not self.is_guarded and self.depth == 0 and kind != "request"
        is_nested = self.depth > 0 or not (self.is_guarded or ends_call)
        message = self.codec.encode((value, self.take_side_effects()), is_nested=is_nested, ends_call=ends_call)
        self.write({"kind": kind, **message})

    def receive(self) -> tuple[str, Any]:
        message = self.read()
        value, effects = self.codec.decode(message)
        if effects:
            self.apply_side_effects(effects)
        return message["kind"], value
