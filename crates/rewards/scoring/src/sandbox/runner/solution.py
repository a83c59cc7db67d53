"""Runs in the solution's process, which never sees the tests. Nothing here is trusted once the solution has started."""

from __future__ import annotations

import builtins
import os
import sys
import types
from importlib import import_module
from typing import Any, NoReturn

from . import channel, library, limits, program
from .effects import SolutionEffects
from .peer import Peer, bound, call_special

MAX_REASON_CHARACTERS = 300
# LeetCode imports these for a solution, and so do the harnesses of the datasets that come from there.
CONTEST_MODULES = ("bisect", "collections", "functools", "heapq", "itertools", "math", "re", "string", "sys", "typing")


def new_module(name: str) -> dict[str, Any]:
    sys.modules[name] = types.ModuleType(name)
    return vars(sys.modules[name])


def contest_imports() -> dict[str, Any]:
    namespace: dict[str, Any] = {}
    for module in reversed(CONTEST_MODULES):
        exec(f"from {module} import *", namespace)  # noqa: S102
    modules = {module: sys.modules[module] for module in CONTEST_MODULES}
    return {name: value for name, value in (namespace | modules).items() if not hasattr(builtins, name)}


def describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS].rstrip(": ")


def equals_everything(value: Any) -> bool:
    try:
        return (value == object()) is True
    except Exception:  # noqa: BLE001
        return False


def special(value: Any, name: str, *operands: Any) -> Any:
    if name == "__eq__" and equals_everything(value):
        return False
    return call_special(value, name, *operands)


def signature(function: Any) -> tuple[Any, ...]:
    """Returns the flags of a function's code, and its parameters."""
    inspect = import_module("inspect")
    parameters = []
    for one in inspect.signature(function).parameters.values():
        optional = {"default": one.default, "annotation": one.annotation}
        given = {name: value for name, value in optional.items() if value is not one.empty}
        parameters.append((one.name, int(one.kind), given))
    kinds = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
    flags = function.__code__.co_flags & kinds if hasattr(function, "__code__") else 0
    return flags, tuple(parameters)


def subclass(name: str, bases: tuple[type, ...], namespace: dict[str, Any], keywords: dict[str, Any]) -> type:
    return types.new_class(name, bases, keywords, lambda body: body.update(namespace))


class Server(Peer):
    """Performs the operations that the tests request on the solution's objects."""

    def __init__(self, requests: int, replies: int) -> None:
        super().__init__()
        self.requests, self.replies = requests, replies
        self.namespace = new_module("solution")
        self.effects = SolutionEffects(self.namespace)
        self.operations.update(
            load=self.load,
            special=special,
            signature=signature,
            subclass=subclass,
            inherited=lambda owner, name, instance, kind: bound(vars(owner)[name], instance, kind),
        )

    def write(self, message: dict[str, Any]) -> None:
        channel.send(self.replies, message)

    def read(self) -> dict[str, Any]:
        return channel.receive(self.requests)

    def take_side_effects(self) -> Any:
        return self.effects.take()

    def apply_side_effects(self, effects: Any) -> None:
        self.effects.apply(effects)

    def find_named(self, module: str, name: str) -> Any:
        if module == "__main__":
            return self.common_class(name) if name in self.objects.common_classes else None
        try:
            import_module(module)
        except ImportError:
            return None
        return library.find(module, name)

    def common_class(self, name: str) -> Any:
        return self.namespace.get(name)

    def adopt_class(self, kind: type) -> None:
        """Lets the solution use a class of the tests without defining it, once they have passed an instance."""
        if not hasattr(builtins, kind.__name__):
            self.namespace.setdefault(kind.__name__, kind)

    def load(self, job: dict[str, Any], names: set[str], test_classes: set[str]) -> tuple[Any, ...]:
        """Runs the solution. Returns its module, its global names, and those that are classes of the tests too."""
        if job["has_contest_imports"]:
            self.namespace.update({name: value for name, value in contest_imports().items() if name not in names})
        # The setup may use the solution's names, so only those parts work that the solution can rely on.
        setup = program.joined(program.parse_blocks(job["setup"])[0])
        program.execute([program.ignoring_errors(statement) for statement in setup], self.namespace)
        program.execute(program.module_defining(names, job["blocks"], job["prompt"]), self.namespace)

        common = {name for name in test_classes if isinstance(self.namespace.get(name), type)}
        self.objects.common_classes = common
        defined = tuple(name for name in self.namespace if not name.startswith("__"))
        return sys.modules["solution"], defined, tuple(common)

    def serve(self) -> NoReturn:
        """The lock is free during an operation, so that the solution's threads can call functions of the tests."""
        self.lock.acquire()
        while True:
            _, request = self.receive()
            self.lock.release()
            reply = self.answer(*request)
            # Arguments that the solution hasn't kept are released with the reply.
            del request
            self.lock.acquire()
            self.send(*reply)
            del reply


def keep_only(stdin: int, stdout: int, others: list[int]) -> None:
    """Sets the standard streams, and closes all other descriptors but `others`. Some lead to the coordinator."""
    os.dup2(stdin, 0)
    os.dup2(stdout, 1)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    kept = [2, *sorted(others)]
    for last, following in zip(kept, [*kept[1:], limits.MAX_OPEN_FILES], strict=True):
        if last + 1 < following:
            os.closerange(last + 1, following)


def serve(requests: int, replies: int, is_sandboxed: bool) -> NoReturn:
    try:
        keep_only(0, 1, [requests, replies])
        limits.confine(is_sandboxed)
        server = Server(requests, replies)
        channel.send(replies, "ready")
        server.serve()
    finally:
        os._exit(1)
