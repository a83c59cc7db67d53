"""The tests' end of the connection. It starts the solution's process, and trusts nothing that comes from there."""

from __future__ import annotations

import os
import signal
import types
from os import kill
from typing import Any

from . import channel, library, limits, objects, proxies, solution
from .effects import TestEffects
from .peer import Interruption, Peer

MAX_REPLY_BYTES = 64 << 20
TASK_OPERATIONS = ("poll", "cancel")
ATTRIBUTE_OPERATIONS = ("getattr", "setattr", "delattr")
# From these objects, the solution could reach the variables of the tests.
INTERNALS = (types.FrameType, types.CodeType, types.TracebackType, types.ModuleType, types.CellType)
READABLE_SPECIAL_ATTRIBUTES = ("__name__", "__qualname__", "__doc__", "__module__")


def is_defined_by_tests(kind: type) -> bool:
    return kind.__module__ == "__main__"


def may_access(value: Any, operation: str, name: Any) -> bool:
    """Whether the solution may use an attribute of an object that the tests have passed to it."""
    if type(name) is not str:
        return False
    if name.startswith("__"):
        return operation == "getattr" and name in READABLE_SPECIAL_ATTRIBUTES

    kind = value if isinstance(value, type) else type(value)
    if operation != "getattr" and isinstance(value, type):
        return False
    # A format string, and the settings of a mock, can name any attribute.
    if issubclass(kind, str) and name.startswith("format"):
        return False
    mock = library.find("unittest.mock", "NonCallableMock")
    # `create_autospec` copies the assertions of a mock to a function.
    is_autospec = mock and kind is types.FunctionType and isinstance(getattr(value, "mock", None), mock)
    if is_autospec or (mock and issubclass(kind, mock)):
        return not name.startswith(("_", "assert", "await_")) and not hasattr(mock, name)
    if any(library.package_of(base) in library.FRAMEWORKS for base in kind.__mro__):
        return False
    return is_defined_by_tests(kind) or not name.startswith("_")


class Solution(Peer):
    """The solution's process. It must be started before this process has read the tests, or it would inherit them."""

    is_guarded = True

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

        super().__init__()
        self.seconds = job["timeout_s"]
        self.stopwatch = limits.Stopwatch(self.process, self.seconds)
        self.effects = TestEffects()
        # Why the process can't be used any more. From then on every test fails, whatever it catches.
        self.ended: str | None = None
        self.last_result: list[Any] = []
        # The tests' global variables.
        self.namespace: dict[str, Any] = {}
        self.expects_stop_iteration = False
        # The file and line of each `with` statement whose body has an assertion.
        self.asserting_blocks: set[tuple[str, int]] = set()

    def begin_test(self) -> None:
        self.stopwatch = limits.Stopwatch(self.process, self.seconds)
        self.last_result = []

    def end(self, reason: str) -> Interruption:
        if self.ended is None:
            self.ended = reason
            kill(self.process, signal.SIGKILL)
        return Interruption(self.ended)

    def has_seen(self, error: BaseException) -> bool:
        """Whether an exception has come from the solution, or has passed through it."""
        return self.objects.number_of(error) is not None

    def call(self, function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        is_constructor = id(function) in self.constructed
        result = super().call(function, arguments, keywords)
        self.last_result = [result]
        if is_constructor:
            self.add_constructed(function)
            self.add_constructed(result)
        return result

    def request(self, operation: str, *operands: Any) -> Any:
        if self.ended:
            raise Interruption(self.ended)
        try:
            kind, value = self.exchange(operation, operands)
        except limits.TimeLimitExceeded:
            raise self.end(f"it took more than {self.seconds:g} s") from None
        except (EOFError, OSError):
            raise self.end("the solution's process ended") from None
        except Exception as problem:  # noqa: BLE001
            raise self.end(f"its result can't be read ({solution.describe(problem)})") from None

        if kind != "error":
            return value
        if not issubclass(type(value), BaseException):
            raise self.end("its result can't be read")
        # In `all(map(check, cases))`, this exception would end the loop as if every case had passed.
        is_iterating = operation == "special" and operands[1] == "__next__"
        if isinstance(value, StopIteration) and not is_iterating and not self.expects_stop_iteration:
            raise RuntimeError("the solution raised StopIteration")
        raise value

    def perform(self, operation: str, operands: tuple[Any, ...]) -> Any:
        """The solution may only use objects that the tests have passed to it, and only their ordinary attributes."""
        if operation in TASK_OPERATIONS:
            return super().perform(operation, operands)

        target = operands[0]
        is_library = objects.path_of(target) is not None and library.package_of(target) != "__main__"
        is_other_class = isinstance(target, type) and not is_defined_by_tests(target)
        if not self.objects.is_own(target) or is_library or is_other_class or isinstance(target, INTERNALS):
            raise TypeError("the tests haven't passed this object")
        if operation in ATTRIBUTE_OPERATIONS and not may_access(target, operation, operands[1]):
            raise AttributeError(operands[1])
        return super().perform(operation, operands)

    def write(self, message: dict[str, Any]) -> None:
        channel.send(self.requests, message, lambda: self.stopwatch.wait_for([], [self.requests]))

    def read(self) -> dict[str, Any]:
        return channel.receive(self.replies, lambda: self.stopwatch.wait_for([self.replies], []), MAX_REPLY_BYTES)

    def take_side_effects(self) -> Any:
        return self.effects.take()

    def apply_side_effects(self, effects: Any) -> None:
        self.effects.apply(effects)

    def find_named(self, module: str, name: str) -> Any:
        if module == "solution":
            return self.common_class(name)
        if module.partition(".")[0] == "__main__":
            return None
        found = library.find(module, name)
        return found if library.is_harmless(found) and not proxies.is_proxy(found) else None

    def common_class(self, name: str) -> Any:
        kind = self.namespace.get(name) if name in self.objects.common_classes else None
        return kind if isinstance(kind, type) and not proxies.is_proxy(kind) else None

    def count_waiting(self, seconds: float) -> None:
        self.stopwatch.waited += seconds

    def may_suppress(self, error: BaseException | None, frame: types.FrameType) -> bool:
        if isinstance(error, AssertionError) or not isinstance(error, Exception):
            return False
        return (frame.f_code.co_filename, frame.f_lineno) not in self.asserting_blocks
