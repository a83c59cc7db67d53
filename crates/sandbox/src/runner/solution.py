"""Runs in the solution's process, which never sees the tests. Nothing here is trusted once the solution has started."""

from __future__ import annotations

import builtins
import io
import operator
import os
import site
import sys

from . import channel, limits, program
from .values import Exchange, Side

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

MAX_PRINTED_CHARACTERS = 1 << 20
MAX_REASON_CHARACTERS = 300
# LeetCode imports these for a solution, and so do the harnesses of the datasets that come from there.
CONTEST_MODULES = ("bisect", "collections", "functools", "heapq", "itertools", "math", "re", "string", "sys", "typing")


class Printed(io.StringIO):
    """Keeps the start of what the solution prints, for tests that capture it."""

    def write(self, text: str) -> int:
        return len(text) if self.tell() > MAX_PRINTED_CHARACTERS else super().write(text)

    def take(self) -> str:
        text = self.getvalue()[:MAX_PRINTED_CHARACTERS]
        self.seek(0)
        self.truncate()
        return text


def new_module(name: str) -> dict[str, Any]:
    """Returns the namespace of an empty module, with the builtins that an ordinary start of Python adds."""
    site.setquit()
    sys.modules[name] = type(sys)(name)
    return vars(sys.modules[name])


def contest_imports() -> dict[str, Any]:
    namespace: dict[str, Any] = {}
    for module in reversed(CONTEST_MODULES):
        exec(f"from {module} import *", namespace)  # noqa: S102
    modules = {module: sys.modules[module] for module in CONTEST_MODULES}
    return {name: value for name, value in (namespace | modules).items() if not hasattr(builtins, name)}


def describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS].rstrip(": ")


def lineage(kind: type) -> list[str]:
    return [base.__name__ for base in kind.__mro__]


class Server(Side):
    """Performs the operations that the tests request on the solution's objects."""

    def __init__(self, requests: int, replies: int) -> None:
        self.requests, self.replies = requests, replies
        self.namespace = new_module("solution")
        self.handles: list[Any] = []
        self.shared_classes: dict[str, type] = {}
        self.printed = sys.stdout = Printed()

    def is_copied(self, value: Any) -> bool:
        return type(value).__name__ in self.shared_classes and hasattr(value, "__dict__")

    def new_instance(self, class_name: str) -> Any:
        own = self.namespace.get(class_name)
        return object.__new__(own if isinstance(own, type) else self.shared_classes[class_name])

    def to_handle(self, value: Any) -> list[Any]:
        if isinstance(value, type) and issubclass(value, Exception):
            return ["exception class", lineage(value)]
        self.handles.append(value)
        return ["handle", len(self.handles) - 1, type(value).__name__]

    def from_handle(self, tag: str, fields: list[Any]) -> Any:
        if tag == "handle":
            return self.handles[fields[0]]
        if tag == "iterator":
            return iter(lambda: self.call_back(fields[0], (), {}), object())
        return lambda *arguments, **keywords: self.call_back(fields[0], arguments, keywords)

    def call_back(self, number: int, arguments: Any, keywords: Any) -> Any:
        """Calls a function that the tests have passed."""
        exchange = Exchange(self)
        channel.send(self.replies, {"callback": number, "value": exchange.encode((arguments, keywords))})
        while "operation" in (message := channel.receive(self.requests)):
            self.answer(message)
        if "error" in message:
            raise getattr(builtins, message["error"], Exception)(message["text"])
        return exchange.decode(message["value"])

    def load(self, job: dict[str, Any], names: list[str], shared_classes: list[str]) -> list[str]:
        self.shared_classes = {name: type(name, (), {}) for name in shared_classes}
        self.namespace.update(self.shared_classes)
        if job["has_contest_imports"]:
            self.namespace.update({name: value for name, value in contest_imports().items() if name not in names})
        # The setup may use the solution's names, so only those parts work that the solution can rely on.
        setup = program.joined(program.parse_blocks(job["setup"])[0])
        program.execute([program.ignoring_errors(statement) for statement in setup], self.namespace)
        program.execute(program.module_defining(names, job["blocks"], job["prompt"]), self.namespace)
        return [name for name in self.namespace if not name.startswith("__")]

    def perform(self, operation: str, operands: list[Any]) -> Any:
        if operation == "load":
            return self.load(*operands)
        if operation == "global":
            return self.namespace[operands[0]]
        if operation == "call":
            return operands[0](*operands[1], **operands[2])
        if operation == "contains":
            return operands[1] in operands[0]
        if operation == "eq":
            equals_everything = operands[0] == object()
            return operands[0] == operands[1] and not equals_everything
        return getattr(operator if hasattr(operator, operation) else builtins, operation)(*operands)

    def answer(self, request: dict[str, Any]) -> None:
        exchange = Exchange(self)
        try:
            result = self.perform(request["operation"], exchange.decode(request["value"]))
            reply: dict[str, Any] = {"value": exchange.encode(result)}
        except BaseException as error:  # noqa: BLE001
            reply = {"error": lineage(type(error)), "text": str(error)[:MAX_REASON_CHARACTERS]}
        channel.send(self.replies, {**reply, "printed": self.printed.take()})


def keep_only(stdin: int, stdout: int, others: list[int]) -> None:
    """Replaces the standard streams, which lead to the coordinator, and closes all descriptors but `others`."""
    os.dup2(stdin, 0)
    os.dup2(stdout, 1)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    for descriptor in set(range(3, limits.MAX_OPEN_FILES)) - set(others):
        os.closerange(descriptor, descriptor + 1)


def serve(requests: int, replies: int, is_sandboxed: bool) -> NoReturn:
    try:
        nothing = os.open(os.devnull, os.O_RDWR)
        keep_only(nothing, nothing, [requests, replies])
        limits.confine(is_sandboxed)
        server = Server(requests, replies)
        channel.send(replies, "ready")
        while True:
            server.answer(channel.receive(requests))
    finally:
        os._exit(1)


def finish_as_python_does() -> None:
    """Does what a forked process skips at its end. Programs for contests start a thread to get a larger stack."""
    if threading := sys.modules.get("threading"):
        for thread in threading.enumerate():
            if thread is not threading.current_thread() and not thread.daemon:
                thread.join()
    if atexit := sys.modules.get("atexit"):
        atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.__stdout__):
        if stream and not getattr(stream, "closed", False):
            stream.flush()


def run_script(job: dict[str, Any], stdin: int, stdout: int, report: int) -> NoReturn:
    """Runs the solution as a program. `report` gets a line once the limits are set, and then any error."""
    status = 1
    try:
        keep_only(stdin, stdout, [report])
        limits.confine(job["is_sandboxed"])
        os.write(report, b"\n")
        try:
            program.execute(program.script(job["blocks"]), new_module("__main__"))
        except SystemExit as end:
            if end.code:
                raise
        finish_as_python_does()
        status = 0
    except BaseException as error:  # noqa: BLE001
        os.write(report, describe(error).encode(errors="replace"))
    finally:
        os._exit(status)
