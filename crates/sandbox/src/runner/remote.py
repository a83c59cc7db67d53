"""Lets the tests use the solution's functions and objects, which live in another process."""

from __future__ import annotations

import builtins
import os
import sys

from . import channel, limits, solution
from .values import Exchange, Side

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

MAX_REPLY_BYTES = 64 << 20
# The operations that mean the same whatever the solution makes of them. Comparisons are not among them.
FORWARDED = (
    "iter",
    "next",
    "len",
    "str",
    "repr",
    "bool",
    "int",
    "float",
    "reversed",
    "getitem",
    "setitem",
    "delitem",
    "neg",
)
# These would show the solution an expected value, as in `abs(f(2) - 4) < 0.1`, and let it choose the outcome.
ARITHMETIC = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", "and_", "or_", "xor")
ORDERINGS = ("lt", "le", "gt", "ge")


class SolutionEnded(BaseException):
    """This is no `Exception`, so that tests which expect one don't catch it."""


class Handle:
    """An object in the solution's process. It equals no value of the tests."""

    _solution: Solution
    _number: int
    _class_name: str
    # Whether the tests have created the object by calling a class, so that its operators are what they test.
    _is_constructed: bool

    def __init__(self, owner: Solution, number: int, class_name: str) -> None:
        vars(self).update(_solution=owner, _number=number, _class_name=class_name, _is_constructed=False)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        result = self._solution.request("call", self, arguments, keywords)
        self._solution.last_result = [result]
        if isinstance(result, Handle) and self._is_constructed:
            vars(result)["_is_constructed"] = True
        return result

    def __getattr__(self, name: str) -> Any:
        # Libraries look for such attributes to let an object decide a comparison.
        if name.startswith("__") and name not in ("__name__", "__doc__"):
            raise AttributeError(name)
        return self._solution.request("getattr", self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        self._solution.request("setattr", self, name, value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Handle) and self._solution.request("eq", self, other) is True

    def __hash__(self) -> int:
        return int(self._solution.request("hash", self))

    def __contains__(self, item: Any) -> bool:
        if self._is_constructed:
            return self._solution.request("contains", self, item) is True
        return any(own == item for own in self._solution.request("list", self))

    def __instancecheck__(self, value: Any) -> bool:
        return isinstance(value, Handle) and self._solution.request("isinstance", value, self) is True


def forwarded(operation: str) -> Callable[..., Any]:
    return lambda self, *operands: self._solution.request(operation, self, *operands)


def binary(operation: str, is_reflected: bool = False) -> Callable[[Handle, Any], Any]:
    def method(self: Handle, other: Any) -> Any:
        if not isinstance(other, Handle) and (operation in ORDERINGS or not self._is_constructed):
            return NotImplemented
        return self._solution.request(operation, *((other, self) if is_reflected else (self, other)))

    return method


for name in FORWARDED:
    setattr(Handle, f"__{name}__", forwarded(name))
for name in ARITHMETIC + ORDERINGS:
    setattr(Handle, f"__{name.rstrip('_')}__", binary(name))
for name in ARITHMETIC:
    setattr(Handle, f"__r{name.rstrip('_')}__", binary(name, is_reflected=True))


class Solution(Side):
    """The solution's process. It must be started before this process has read the tests, or it would inherit them."""

    def __init__(self, job: dict[str, Any]) -> None:
        requests, self.requests = os.pipe()
        self.replies, replies = os.pipe()
        self.process = os.fork()
        if self.process == 0:
            solution.serve(requests, replies, job["is_sandboxed"])
        os.close(requests)
        os.close(replies)
        # A solution that stops reading must not block the tests.
        os.set_blocking(self.requests, False)
        channel.receive(self.replies)
        self.seconds = job["timeout_s"]
        self.stopwatch = limits.Stopwatch(self.process, self.seconds)
        # Why the process can't be used any more. From then on every test fails, whatever it catches.
        self.ended: str | None = None
        self.last_result: list[Any] = []
        self.shared_classes: dict[str, type] = {}
        self.exception_classes: dict[str, type] = {}
        self.callbacks: list[Callable[..., Any]] = []

    def begin_test(self) -> None:
        self.stopwatch = limits.Stopwatch(self.process, self.seconds)
        self.last_result = []

    def end(self, reason: str) -> SolutionEnded:
        if self.ended is None:
            self.ended = reason
            os.kill(self.process, limits.SIGKILL)
        return SolutionEnded(self.ended)

    def get(self, name: str) -> Any:
        value = self.request("global", name)
        # The tests' spelling decides what is a class, because the solution could make any function one.
        if isinstance(value, Handle) and name[0].isupper() and "_" not in name:
            vars(value)["_is_constructed"] = True
        return value

    def request(self, operation: str, *operands: Any) -> Any:
        if self.ended:
            raise SolutionEnded(self.ended)
        exchange = Exchange(self)
        message = {"operation": operation, "value": exchange.encode(operands)}
        try:
            reply = self._send(message)
            while "callback" in reply:
                reply = self._send(self._call_back(reply))
            sys.stdout.write(reply["printed"])
            if "error" not in reply:
                return exchange.decode(reply["value"])
            error = self._exception_class(reply["error"])(str(reply["text"]))
        except limits.TimeLimitExceeded:
            raise self.end(f"it took more than {self.seconds:g} s") from None
        except (EOFError, OSError):
            raise self.end("the solution's process ended") from None
        except Exception as problem:  # noqa: BLE001
            raise self.end(f"its result can't be read ({solution.describe(problem)})") from None
        error.is_from_solution = True
        raise error

    def _send(self, message: dict[str, Any]) -> Any:
        channel.send(self.requests, message, lambda: self.stopwatch.wait_for([], [self.requests]))
        return channel.receive(self.replies, lambda: self.stopwatch.wait_for([self.replies], []), MAX_REPLY_BYTES)

    def _call_back(self, request: dict[str, Any]) -> dict[str, Any]:
        exchange = Exchange(self)
        function, (arguments, keywords) = self.callbacks[request["callback"]], exchange.decode(request["value"])
        try:
            return {"value": exchange.encode(function(*arguments, **keywords))}
        except Exception as error:  # noqa: BLE001
            return {"error": type(error).__name__, "text": str(error)}

    def _exception_class(self, lineage: list[str]) -> Any:
        """Returns a class with bases of these names. It is an `Exception`, so it can't skip a test or exit."""
        if not lineage:
            return Exception
        name, known = lineage[0], getattr(builtins, lineage[0], None)
        if isinstance(known, type) and issubclass(known, Exception) and not issubclass(known, UnicodeError):
            return known
        if name not in self.exception_classes:
            self.exception_classes[name] = type(name, (self._exception_class(lineage[1:]),), {})
        return self.exception_classes[name]

    def is_copied(self, value: Any) -> bool:
        return type(value).__name__ in self.shared_classes and hasattr(value, "__dict__")

    def new_instance(self, class_name: str) -> Any:
        return object.__new__(self.shared_classes[class_name])

    def to_handle(self, value: Any) -> list[Any]:
        if isinstance(value, Handle):
            return ["handle", value._number]
        if callable(value):
            self.callbacks.append(value)
            return ["callback", len(self.callbacks) - 1]
        if hasattr(value, "__next__"):
            self.callbacks.append(lambda: next(value))
            return ["iterator", len(self.callbacks) - 1]
        raise NotImplementedError(f"the tests pass a {type(value).__name__}, which can't be copied to the solution")

    def from_handle(self, tag: str, fields: list[Any]) -> Any:
        if tag == "exception class":
            return self._exception_class(fields[0])
        if tag == "callback":
            return self.callbacks[fields[0]]
        return Handle(self, fields[0], str(fields[1]))
