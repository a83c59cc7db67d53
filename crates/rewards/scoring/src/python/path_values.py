"""Works out which paths an expression of a program can stand for, without running the program.

A part that depends on the program's input is `ANY`, so `f"rules/{kind}.json"` stands for all such files.
"""

from __future__ import annotations

import ast
import itertools
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

# No path contains this character.
ANY = "\0"
MAX_VALUES = 64
MAX_DEPTH = 40
MAX_PATH_LENGTH = 1024

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
JOINS = {"Path", "PurePath", "join", "joinpath"}
# These calls return their argument or their receiver in another form.
CONVERSIONS = {"str", "fspath", "abspath", "realpath", "normpath", "resolve", "absolute", "as_posix", "expanduser"}
CONVERSIONS |= {"sorted", "list", "tuple", "set", "values", "keys"}
GLOBS = {"glob", "iglob", "rglob", "iterdir"}
BUILDERS = JOINS | CONVERSIONS | {"dirname", "with_name", "with_suffix", "format", "get", "getenv", "cwd", "getcwd", "home"}
FORMAT_FIELD = re.compile(r"\{[^{}]*\}|%(?:\(\w+\))?\d*[sd]")


def last_name(node: ast.AST) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def receiver(call: ast.Call) -> list[ast.expr]:
    """Returns the object whose method is called, unless that is one of the modules for paths."""
    if not isinstance(call.func, ast.Attribute) or ast.unparse(call.func.value) in ("os", "os.path", "osp", "pathlib", "glob"):
        return []
    return [call.func.value]


def combined(parts: Iterable[list[str]], combine: Callable[..., str]) -> list[str]:
    return [combine(*choice) for choice in itertools.islice(itertools.product(*parts), MAX_VALUES)]


def parent_of(path: str, levels: int = 1) -> str:
    for _ in range(levels):
        path = os.path.dirname(path) or "."
    return path


class PathValues:
    def __init__(self, modules: list[tuple[Path, list[ast.stmt]]], settings: dict[str, str]) -> None:
        self.settings = settings
        # Each node has its file, and the functions around it from the innermost on.
        self.places: dict[ast.AST, tuple[Path, tuple[ast.AST, ...]]] = {}
        # The scope None has the top-level names of all modules, and all attributes.
        self.bindings: dict[tuple[ast.AST | Path | None, str], list[ast.expr]] = defaultdict(list)
        self.functions: dict[str, list[ast.FunctionDef | ast.AsyncFunctionDef]] = defaultdict(list)
        self.returns: dict[str, list[ast.expr]] = defaultdict(list)
        self.known: dict[ast.AST, list[str]] = {}
        self.depth = 0

        for path, code in modules:
            self.index(path, code)
        self.calls = [node for node in self.places if isinstance(node, ast.Call)]
        for call in self.calls:
            self.bind_arguments(call)

    def index(self, path: Path, code: list[ast.stmt]) -> None:
        waiting: list[tuple[ast.AST, tuple[ast.AST, ...]]] = [(statement, ()) for statement in code]
        while waiting:
            node, scopes = waiting.pop()
            self.places[node] = (path, scopes)
            self.bind(node, path, scopes)
            inner = (node, *scopes) if isinstance(node, FUNCTIONS) else scopes
            waiting += [(child, inner) for child in ast.iter_child_nodes(node)]

    def bind(self, node: ast.AST, path: Path, scopes: tuple[ast.AST, ...]) -> None:
        pairs: list[tuple[ast.expr, ast.expr]] = []
        if isinstance(node, ast.Assign):
            pairs = [(target, node.value) for target in node.targets]
        elif isinstance(node, (ast.AnnAssign, ast.NamedExpr)) and node.value:
            pairs = [(node.target, node.value)]
        elif isinstance(node, (ast.For, ast.comprehension)):
            pairs = [(node.target, node.iter)]
        elif isinstance(node, ast.Return) and node.value and scopes:
            self.returns[getattr(scopes[0], "name", "")].append(node.value)
        elif isinstance(node, ast.ClassDef):
            self.functions[node.name] += [one for one in node.body if isinstance(one, FUNCTIONS) and one.name == "__init__"]
        elif isinstance(node, FUNCTIONS):
            self.functions[node.name].append(node)
            # Defaults belong to the last parameters. A keyword-only parameter without one has None.
            parameters = [*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs]
            defaults = [*node.args.defaults, *node.args.kw_defaults]
            for parameter in reversed(parameters):
                default = defaults.pop() if defaults else None
                self.bindings[node, parameter.arg] += [default] if default else []

        for target, value in pairs:
            if isinstance(target, ast.Name):
                self.bindings[scopes[0] if scopes else path, target.id].append(value)
            if isinstance(target, ast.Attribute) or not scopes:
                self.bindings[None, last_name(target)].append(value)

    def bind_arguments(self, call: ast.Call) -> None:
        for function in self.functions.get(last_name(call.func), []):
            names = [parameter.arg for parameter in function.args.args if parameter.arg not in ("self", "cls")]
            for index, value in enumerate(call.args[: len(names)]):
                self.bindings[function, names[index]].append(value)
            for keyword in call.keywords:
                self.bindings[function, keyword.arg or ""].append(keyword.value)

    def of(self, node: ast.expr) -> list[str]:
        if node not in self.known and self.depth < MAX_DEPTH:
            # An expression may depend on itself.
            self.known[node] = [ANY]
            self.depth += 1
            values = dict.fromkeys(value for value in self.evaluate(node) if len(value) <= MAX_PATH_LENGTH)
            self.depth -= 1
            self.known[node] = list(values)[:MAX_VALUES] or [ANY]
        return self.known.get(node, [ANY])

    def of_any(self, nodes: Iterable[ast.expr]) -> list[str]:
        return [value for node in nodes for value in self.of(node)]

    def evaluate(self, node: ast.expr) -> list[str]:
        """A collection stands for its elements."""
        if isinstance(node, ast.Constant):
            return [node.value] if isinstance(node.value, str) else []
        if isinstance(node, ast.Name):
            return self.of_name(node)
        if isinstance(node, ast.Attribute):
            if node.attr == "parent":
                return [parent_of(path) for path in self.of(node.value)]
            return self.of_any(self.bindings.get((None, node.attr), []))
        if isinstance(node, ast.Subscript):
            if last_name(node.value) == "parents" and isinstance(node.value, ast.Attribute):
                levels = getattr(node.slice, "value", None)
                return [parent_of(path, levels + 1) for path in self.of(node.value.value)] if isinstance(levels, int) else []
            return self.of_entry(node.value, node.slice)
        if isinstance(node, ast.JoinedStr):
            return combined(map(self.of, node.values), lambda *parts: "".join(parts))
        if isinstance(node, ast.BinOp):
            if isinstance(node.op, ast.Mod):
                return [FORMAT_FIELD.sub(ANY, text) for text in self.of(node.left)]
            return combined(map(self.of, [node.left, node.right]), os.path.join if isinstance(node.op, ast.Div) else str.__add__)
        if isinstance(node, ast.Call):
            return self.of_call(node)
        if isinstance(node, (ast.List, ast.Tuple, ast.Set)):
            return self.of_any(node.elts)
        if isinstance(node, (ast.Dict, ast.BoolOp)):
            return self.of_any(node.values)
        if isinstance(node, ast.IfExp):
            return self.of_any([node.body, node.orelse])
        return self.of(node.value) if isinstance(node, (ast.FormattedValue, ast.Starred)) else []

    def of_name(self, node: ast.Name) -> list[str]:
        path, functions = self.places[node]
        if node.id == "__file__":
            return [str(path)]
        setting = [self.settings[node.id]] if node.id in self.settings else []
        for scope in (*functions, path, None):
            if (scope, node.id) in self.bindings:
                return setting + self.of_any(self.bindings[scope, node.id])
        return setting

    def of_entry(self, mapping: ast.expr | None, key: ast.expr) -> list[str]:
        """Looks a key up in the environment, in the reward's `kwargs` or in a collection."""
        if mapping is None or last_name(mapping) == "environ":
            return [os.environ[name] for name in self.of(key) if ANY not in name and name in os.environ]
        return [self.settings[name] for name in self.of(key) if name in self.settings] or self.of(mapping)

    def of_call(self, call: ast.Call) -> list[str]:
        name, own = last_name(call.func), receiver(call)
        operands = [self.of(one) for one in [*own, *call.args]]
        if name in ("cwd", "getcwd", "home"):
            return ["~" if name == "home" else "."]
        if name in ("get", "getenv") and call.args:
            return self.of_entry(own[0] if own else None, call.args[0]) + self.of_any(call.args[1:])
        if name in GLOBS:
            operands = operands[:1] + [["**"]] * (name == "rglob") + operands[1:] + [["*"]] * (name == "iterdir")
            return [pattern.replace("*", ANY) for pattern in combined(operands, os.path.join)] if operands else []
        if name not in BUILDERS or not operands:
            return self.of_any(self.returns.get(name, []))

        if name in JOINS:
            # With a receiver, `join` is that of a string.
            return [] if name == "join" and own else combined(operands, os.path.join)
        if name == "dirname":
            return [parent_of(path) for path in operands[0]]
        if name == "format":
            return [FORMAT_FIELD.sub(ANY, text) for text in operands[0]]
        if name == "with_name" and len(operands) == 2:
            return combined(operands, lambda path, other: os.path.join(parent_of(path), other))
        if name == "with_suffix" and len(operands) == 2:
            return combined(operands, lambda path, suffix: os.path.splitext(path)[0] + suffix)
        return operands[0]
