"""Repeats in one process what the other does to the state that they would share in plain Python.

The tests get the solution's output, warnings, log records and global variables. The solution gets the tests' working
folder, environment, standard input, random seeds and mocks.
"""

from __future__ import annotations

import io
import os
import sys
import types
import warnings
from collections.abc import Callable
from importlib import import_module
from os import getcwd
from typing import Any

from . import library, proxies

MAX_PRINTED_CHARACTERS = 1 << 20
MAX_EVENTS = 1000
MISSING = object()


class Printed(io.StringIO):
    """Keeps the start of what is printed."""

    def write(self, text: str) -> int:
        return len(text) if self.tell() > MAX_PRINTED_CHARACTERS else super().write(text)

    def take(self) -> str:
        text = self.getvalue()[:MAX_PRINTED_CHARACTERS]
        self.seek(0)
        self.truncate()
        return text


class SolutionEffects:
    """Collects the side effects in the solution's process, and applies those of the tests."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self.namespace = namespace
        # The last known value of each global variable that the tests use by its name.
        self.watched: dict[str, Any] = {}
        self.stdout = sys.stdout = Printed()
        self.stderr = sys.stderr = Printed()
        self.stdin = sys.stdin
        self.events: list[tuple[Any, ...]] = []
        self.originals: dict[int, tuple[Any, str, Any]] = {}

    def take(self) -> tuple[Any, ...]:
        events, self.events = self.events[:MAX_EVENTS], []
        for name, stream in (("stdout", self.stdout), ("stderr", self.stderr)):
            if stream.tell():
                events.append((name, stream.take()))
        for name, known in self.watched.items():
            if self.namespace.get(name, known) is not known:
                self.watched[name] = self.namespace[name]
                events.append(("global", name, self.namespace[name]))
        return tuple(events)

    def apply(self, effects: tuple[Any, ...]) -> None:
        for name, *arguments in effects:
            getattr(self, name)(*arguments)

    def watch_global(self, name: str) -> None:
        self.watched[name] = self.namespace.get(name)

    def watch_warnings(self) -> None:
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_, **__: self.events.append(("warning", message))

    def watch_logs(self) -> None:
        logging = import_module("logging")
        handler = logging.Handler()
        handler.emit = lambda record: self.events.append(("log", record.name, record.levelno, record.getMessage()))
        logging.root.addHandler(handler)
        logging.root.setLevel(logging.DEBUG)

    def set_state(self, folder: str, variables: Any, arguments: Any, recursion_limit: int, stdin: Any) -> None:
        os.chdir(folder)
        os.environ.clear()
        os.environ.update(variables)
        sys.argv = list(arguments)
        sys.setrecursionlimit(max(recursion_limit, sys.getrecursionlimit()))
        sys.stdin = self.stdin if stdin is None else stdin

    def seed(self, module: str, arguments: Any, keywords: Any) -> None:
        import_module(module).seed(*arguments, **dict(keywords))

    def patch(self, number: int, module: str, path: str, name: str, value: Any) -> None:
        import_module("solution" if module == "__main__" else module)
        target = library.find("solution" if module == "__main__" else module, path)
        if target is not None:
            self.originals[number] = (target, name, vars(target).get(name, MISSING))
            setattr(target, name, value)

    def unpatch(self, number: int) -> None:
        if number not in self.originals:
            return
        target, name, original = self.originals.pop(number)
        if original is MISSING:
            delattr(target, name)
        else:
            setattr(target, name, original)


class TestEffects:
    """Collects the side effects in the tests' process, and applies those of the solution."""

    def __init__(self) -> None:
        self.events: list[tuple[Any, ...]] = []
        self.stdin = sys.stdin
        self.state = self._state()
        self.patches = 0
        self.on_global: Callable[[str, Any], None] = lambda name, value: None

    def _state(self) -> tuple[Any, ...]:
        try:
            folder = getcwd()
        except OSError:
            folder = "/"
        # The name of pytest's current test includes its parameters, and so the expected value.
        variables = tuple(item for item in os.environ.items() if item[0] != "PYTEST_CURRENT_TEST")
        stdin = None if sys.stdin is self.stdin else sys.stdin
        return (folder, variables, tuple(sys.argv), sys.getrecursionlimit(), stdin)

    def take(self) -> tuple[Any, ...]:
        events, self.events = self.events, []
        if (state := self._state()) != self.state:
            self.state = state
            events.insert(0, ("set_state", *state))
        return tuple(events)

    def apply(self, effects: tuple[Any, ...]) -> None:
        for name, *fields in effects:
            if name in ("stdout", "stderr"):
                getattr(sys, name).write(fields[0])
            elif name == "global":
                self.on_global(*fields)
            elif name == "warning":
                warnings.warn(fields[0], stacklevel=1)
            elif name == "log":
                import_module("logging").getLogger(fields[0]).log(fields[1], fields[2])

    def watch(self, source: str) -> None:
        """Watches only what the tests' source mentions, because each of these imports a module."""
        if "warn" in source.lower():
            self.events.append(("watch_warnings",))
        if "caplog" in source or "Logs(" in source or "logging" in source:
            self.events.append(("watch_logs",))
        if "seed" in source:
            self._watch_seed("random")
            if "numpy" in sys.modules:
                self._watch_seed("numpy.random")
        if "patch" in source and "mock" in source:
            self._watch_mocks()
        if "monkeypatch" in source.lower() and "pytest" in sys.modules:
            self._watch_monkeypatch()

    def _watch_seed(self, name: str) -> None:
        module: Any = import_module(name)
        original = module.seed

        def seed(*arguments: Any, **keywords: Any) -> None:
            self.events.append(("seed", name, arguments, tuple(keywords.items())))
            original(*arguments, **keywords)

        module.seed = seed

    def _patch(self, target: Any, name: str, value: Any) -> Callable[[], None]:
        """Repeats a change to a module or a library's class, and returns the function that undoes it."""
        is_module = type(target) is types.ModuleType
        is_library_class = isinstance(target, type) and not proxies.is_proxy(target) and target.__module__ != "__main__"
        is_repeated_anyway = target is sys and name in ("stdin", "stdout", "stderr", "argv")
        if not (is_module or is_library_class) or is_repeated_anyway or target is os and name == "environ":
            return lambda: None

        number = self.patches = self.patches + 1
        path = (target.__name__, "") if is_module else (target.__module__, target.__qualname__)
        self.events.append(("patch", number, *path, name, value))
        return lambda: self.events.append(("unpatch", number))

    def _watch_mocks(self) -> None:
        patcher = type(import_module("unittest.mock").patch.object(os, "name"))
        enter, leave = patcher.__enter__, patcher.__exit__
        undo: dict[int, Callable[[], None]] = {}

        def on_enter(patch: Any) -> Any:
            result = enter(patch)
            undo[id(patch)] = self._patch(patch.target, patch.attribute, getattr(patch.target, patch.attribute))
            return result

        def on_exit(patch: Any, *details: Any) -> Any:
            undo.pop(id(patch), lambda: None)()
            return leave(patch, *details)

        patcher.__enter__, patcher.__exit__ = on_enter, on_exit

    def _watch_monkeypatch(self) -> None:
        patcher = import_module("pytest").MonkeyPatch
        change, restore = patcher.setattr, patcher.undo
        undo: dict[int, list[Callable[[], None]]] = {}

        def on_setattr(patch: Any, *arguments: Any, **keywords: Any) -> None:
            change(patch, *arguments, **keywords)
            target, name, _ = patch._setattr[-1]
            undo.setdefault(id(patch), []).append(self._patch(target, name, getattr(target, name)))

        def on_undo(patch: Any) -> None:
            for undo_one in reversed(undo.pop(id(patch), [])):
                undo_one()
            restore(patch)

        patcher.setattr, patcher.undo = on_setattr, on_undo
