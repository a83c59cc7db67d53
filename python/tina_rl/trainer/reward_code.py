"""Identifies what a reward function computes, so that a resumed run doesn't reuse the scores of another version.

A script's functions may be in a notebook, or next to settings that don't concern them. So this follows their objects,
and doesn't hash the script.
"""

from __future__ import annotations

import argparse
import contextlib
import dis
import functools
import hashlib
import inspect
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

_SCALARS = (str, bytes, int, float, complex, type(None))
_IMPORT = re.compile(r"^\s*(?:from\s+([\w.]+)\s+)?import\s+(\([^)]*\)|.*)", re.MULTILINE)
# What follows the name of a variable that its code changes, such as a counter or a log.
_CHANGE = r"(\.(append|extend|add|update|setdefault|insert|pop|clear)\(|\[.*\]\s*[-+*/|]?=[^=]|\s*[-+*/|]=)"
# Objects that are further from the function are mostly its surroundings, such as the trainer.
_MAX_OBJECT_DEPTH = 2


def code_digest(function: Any) -> str:
    """Hashes the function's source, the constants and functions that it uses, and the user's modules among them."""
    digest = hashlib.sha256()
    for part in _Description().of_reward(function):
        digest.update(part.encode(errors="replace") + b"\0")
    return digest.hexdigest()


def _is_users(file: str | None) -> bool:
    if file is None:
        return False
    path = Path(file).resolve()
    folders = [Path(sysconfig.get_path("stdlib")).resolve(), Path(__file__).resolve().parents[1]]
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return not is_installed and not any(folder in path.parents for folder in folders) and "<frozen" not in file


def _is_users_class(kind: type) -> bool:
    return kind.__module__ == "__main__" or _is_users(getattr(sys.modules.get(kind.__module__), "__file__", None))


def _is_users_object(value: Any) -> bool:
    return isinstance(value, (argparse.Namespace, SimpleNamespace)) or _is_users_class(type(value))


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def _module_files(name: str, folders: list[str]) -> Iterator[str]:
    """Finds a module and the packages above it, without importing them."""
    for part in filter(None, name.split(".")):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return
        if spec.origin is not None:
            yield spec.origin
        # The search locations of a namespace package can only be listed once its parent is imported.
        folders = [os.path.join(folder, part) for folder in folders]


def _source(function: FunctionType) -> str:
    """The bytecode is the last resort, because it differs between versions of Python."""
    with contextlib.suppress(OSError, SyntaxError):
        return inspect.getsource(function.__code__)
    parts = [one for code in _code_objects(function.__code__) for one in (code.co_code, *code.co_names, *code.co_consts)]
    return repr([part for part in parts if isinstance(part, (*_SCALARS, tuple))])


class _Description:
    def __init__(self) -> None:
        # The values keep the objects alive, so that no id is reused.
        self._seen: dict[int, Any] = {}
        self._files: set[str] = set()
        self._objects: list[tuple[Any, int]] = []
        # These are the attributes that the code may read.
        self._names: set[str] = set()

    def of_reward(self, function: Any) -> Iterator[str]:
        """Objects come last, because of the script's arguments only those count that the code names."""
        yield from self.of(function, 0)
        while self._objects:
            yield from self._of_attributes(*self._objects.pop(0))

    def of(self, value: Any, depth: int) -> Iterator[str]:
        if isinstance(value, _SCALARS):
            yield repr(value)
        elif isinstance(value, PurePath):
            yield str(value)
        elif isinstance(value, re.Pattern):
            yield repr((value.pattern, value.flags))
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            yield from self._of_compound(value, depth)

    def _of_compound(self, value: Any, depth: int) -> Iterator[str]:
        if isinstance(value, (list, tuple, dict)):
            for item in list(value.items() if isinstance(value, dict) else value):
                yield from self.of(item, depth)
        elif isinstance(value, (set, frozenset)):
            yield from sorted(repr(item) for item in value if isinstance(item, (*_SCALARS, tuple)))
        elif isinstance(value, functools.partial):
            yield from self.of([value.func, value.args, value.keywords], depth)
        elif isinstance(value, MethodType):
            yield from self.of([value.__func__, value.__self__], depth)
        elif isinstance(value, (staticmethod, classmethod)):
            yield from self.of(value.__func__, depth)
        elif isinstance(value, FunctionType):
            yield from self._of_function(value, depth)
        elif isinstance(value, ModuleType):
            yield from self._of_file(vars(value).get("__file__"))
        elif isinstance(value, type):
            for kind in filter(_is_users_class, value.__mro__):
                members = [one for name, one in vars(kind).items() if callable(one) or not name.startswith("__")]
                yield from self.of(members, depth)
        elif type(value).__module__ == "numpy" and hasattr(value, "tolist"):
            yield repr(value.tolist())
        elif _is_users_object(value) and depth < _MAX_OBJECT_DEPTH:
            self._objects.append((value, depth + 1))
            yield from self.of(type(value), depth + 1)
        else:
            # This is set by decorators such as `functools.cache`.
            yield from self.of(inspect.getattr_static(value, "__wrapped__", None), depth)

    def _of_attributes(self, value: Any, depth: int) -> Iterator[str]:
        methods = [one for kind in filter(_is_users_class, type(value).__mro__) for one in vars(kind).values()]
        text = "".join(_source(method) for method in methods if isinstance(method, FunctionType))
        for name, attribute in list(getattr(value, "__dict__", {}).items()):
            if name in self._names and not re.search(rf"\.{re.escape(name)}{_CHANGE}", text):
                yield from self.of((name, attribute), depth)

    def _of_function(self, function: FunctionType, depth: int) -> Iterator[str]:
        code = function.__code__
        source = _source(function)
        variables = {}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):
                variables[name] = cell.cell_contents

        # A library's function is known by its name and by the arguments of its factory.
        if not _is_users(code.co_filename):
            yield function.__qualname__
        else:
            yield source
            # The methods that `dataclass` generates name every field.
            if code.co_filename != "<string>" or code.co_name not in vars(object):
                self._names.update(re.findall(r"\w+", source))
            yield from self._of_imports(source, code.co_filename)
            for one in (one for inner in _code_objects(code) for one in dis.get_instructions(inner)):
                if one.opname == "LOAD_GLOBAL" and one.argval in function.__globals__:
                    variables[one.argval] = function.__globals__[one.argval]
            yield from self.of([function.__defaults__, function.__kwdefaults__], depth)

        for name in sorted(variables):
            if not re.search(rf"\b{name}{_CHANGE}", source):
                yield from self.of(variables[name], depth)

    def _of_file(self, file: str | None) -> Iterator[str]:
        if file is None or not file.endswith(".py") or not _is_users(file) or file in self._files:
            return
        self._files.add(file)
        with contextlib.suppress(OSError):
            text = Path(file).read_text(encoding="utf-8", errors="replace")
            yield text
            yield from self._of_imports(text, file)

    def _of_imports(self, source: str, file: str) -> Iterator[str]:
        """A function that imports a module itself may not have run yet."""
        for package, names in _IMPORT.findall(source):
            level = len(package) - len(package.lstrip("."))
            folders = [os.path.abspath(os.path.join(file, *[".."] * level))] if level else list(sys.path)
            for name in re.findall(r"[\w.]+", names) or [""]:
                for found in _module_files(f"{package}.{name}", folders):
                    yield from self._of_file(found)
