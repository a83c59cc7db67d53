"""Finds and runs the tests: assertions, HumanEval's `check`, and the tests of pytest and unittest."""

from __future__ import annotations

import _ast as ast
import builtins
import collections
import importlib
import itertools
import math
import sys

from . import program
from .remote import Solution
from .syntax import dotted_name, names_in, source_of, statements_of, walk

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    # A test's description, and the function that runs it. Without a description, it only prepares other tests.
    Step = tuple[str | None, Callable[[], Any]]

# Tests use these without importing them, because the reference solution did. The solution can't replace them.
TRUSTED = {name: getattr(collections, name) for name in ("Counter", "OrderedDict", "defaultdict", "deque")}
TRUSTED.update(inf=math.inf, **vars(builtins))
SOLUTION_MODULE = "solution"


class Skipped(Exception):
    pass


def bound_names(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
        return [node.id]
    if isinstance(node, ast.arg):
        return [node.arg]
    if isinstance(node, program.IMPORTS):
        return [(alias.asname or alias.name).partition(".")[0] for alias in node.names]
    return [node.name] if isinstance(node, (*program.DEFINITIONS, ast.ExceptHandler)) and node.name else []


def imports_solution(statement: ast.AST) -> bool:
    return isinstance(statement, ast.ImportFrom) and statement.module == SOLUTION_MODULE


def called_name(statement: ast.stmt) -> str | None:
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
        return dotted_name(statement.value.func)
    return None


def is_main_block(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and "__name__" in map(dotted_name, walk(statement.test))


class Suite:
    def __init__(self, solution: Solution, job: dict[str, Any], tests: dict[str, Any]) -> None:
        self.solution, self.job, self.calls = solution, job, tests["calls"]
        self.entry_point: str | None = tests["entry_point"]
        self.setup = [statement for text in job["setup"] for statement in statements_of(text)]
        self.statements: list[ast.stmt] = []
        # The lines of the text that each statement comes from, which name a test that fails.
        self.lines: dict[ast.AST, list[str]] = {}
        for text in tests["code"]:
            statements = statements_of(text)
            self.statements += statements
            inner = [one for block in statements if isinstance(block, ast.If) for one in block.body]
            self.lines.update(dict.fromkeys(statements + inner, text.split("\n")))
        self.helpers = program.joined(program.parse_blocks([job["prompt"]])[0])
        self.namespace: dict[str, Any] = {**TRUSTED, "__name__": "tests"}
        # The classes that the tests define, whose instances are copied to the solution and back.
        self.shared: set[str] = set()
        entry = statements_of(self.entry_point or "")
        self.nodes = [node for statement in self.setup + self.statements + entry for node in walk(statement)]
        self.entry_names = names_in(entry)

    def steps(self) -> Iterator[Step]:
        """Yields the steps one by one. Each must have run before the next is requested."""
        yield None, self._load_solution
        for statement in self.setup:
            yield None, self._runner(statement)
        called = {called_name(statement) for statement in self.statements}
        has_tests = False
        for step in itertools.chain(self._top_level(self.statements), self._defined_tests(called), self._call_tests()):
            has_tests |= step[0] is not None
            yield step
        if not has_tests:
            blocks = [one.body for one in self.statements if isinstance(one, ast.If) and is_main_block(one)]
            yield from self._top_level(program.joined(blocks))

    def _names_under_test(self, modules: set[str]) -> set[str]:
        """Returns the names that the tests take from the solution."""
        used = {node.id for node in self.nodes if isinstance(node, ast.Name)}
        bound = {name for node in self.nodes for name in bound_names(node)} | program.defined_names(self.helpers)
        bound.update(name for helper in self.helpers for name in bound_names(helper))
        imported = {alias.name for node in self.nodes if imports_solution(node) for alias in vars(node)["names"]}
        qualified = {node.attr for node in self.nodes if isinstance(node, ast.Attribute) and is_solution(node.value)}
        names = (used - bound - modules - set(TRUSTED)) | (imported - {"*"}) | qualified | self.entry_names
        if self.calls:
            names.add("Solution")
        # A problem may ask for a function that is named like a builtin, such as `sum`.
        return names or used - bound - modules

    def _load_solution(self) -> None:
        qualifiers = {node.value for node in self.nodes if isinstance(node, ast.Attribute)}
        known = sys.stdlib_module_names | {"pytest", "numpy"}
        modules = {node.id for node in qualifiers if isinstance(node, ast.Name) and node.id in known}
        self.namespace.update({name: importlib.import_module(name) for name in modules})
        program.execute([program.ignoring_errors(helper) for helper in self.helpers], self.namespace)
        names = self._names_under_test(modules)
        own_classes = [one.name for one in self.helpers + self.setup + self.statements if isinstance(one, ast.ClassDef)]
        self.shared = set(own_classes) - names
        for name in names - set(TRUSTED):
            self.namespace.pop(name, None)
        module = sys.modules[SOLUTION_MODULE] = type(sys)(SOLUTION_MODULE)
        defined = self.solution.request("load", self.job, sorted(names), sorted(self.shared))
        vars(module).update({name: self.solution.get(name) for name in names if name in defined})
        self.namespace.update({name: value for name, value in vars(module).items() if name in names})

    def _runner(self, statement: ast.stmt) -> Callable[[], None]:
        def run() -> None:
            program.execute([statement], self.namespace)

        return run

    def share_classes(self) -> None:
        """Makes the classes that the tests have defined so far known to the connection."""
        self.solution.shared_classes = {name: self.namespace[name] for name in self.shared if name in self.namespace}

    def _top_level(self, statements: list[ast.stmt]) -> Iterator[Step]:
        own_functions = program.defined_names(self.statements)
        for statement in statements:
            if is_main_block(statement) or called_name(statement) in ("unittest.main", "pytest.main"):
                continue
            asserts = any(isinstance(node, (ast.Assert, ast.With)) for node in walk(statement))
            call = called_name(statement) or ""
            is_test = (
                asserts and not isinstance(statement, program.DEFINITIONS) or call in own_functions or "assert" in call
            )
            yield source_of(statement, self.lines[statement]) if is_test else None, self._runner(statement)

    def _defined_tests(self, called: set[str | None]) -> Iterator[Step]:
        names = [one.name for one in self.statements if isinstance(one, program.DEFINITIONS)]
        for name in dict.fromkeys(names):
            value = self.namespace.get(name)
            if name in called or value is None:
                continue
            if name == "check" and self.entry_point:
                yield f"check({self.entry_point})", self._runner(statements_of(f"check({self.entry_point})")[0])
            elif isinstance(value, type) and is_test_case(value):
                yield from unittest_steps(value)
            elif isinstance(value, type) and name.startswith("Test"):
                for method in [method for method in vars(value) if method.startswith("test")]:
                    yield from self._pytest_steps(f"{name}.{method}", getattr(value, method), value)
            elif name.startswith("test") and callable(value):
                yield from self._pytest_steps(name, value, None)

    def _pytest_steps(self, name: str, function: Any, owner: type | None) -> Iterator[Step]:
        marks = [*getattr(function, "pytestmark", []), *getattr(owner, "pytestmark", [])]
        if any(mark.name in ("skip", "xfail") or mark.name == "skipif" and mark.args[0] for mark in marks):
            return
        choices = [parameter_sets(*mark.args[:2]) for mark in marks if mark.name == "parametrize"]
        for combination in itertools.product(*choices):
            given = {key: value for part in combination for key, value in part.items()}

            def run(given: dict[str, Any] = given) -> None:
                if owner is None:
                    return self._call_with_fixtures(function, given)
                instance = owner()
                if setup := getattr(instance, "setup_method", None):
                    setup(*[function][: setup.__code__.co_argcount - 1])
                self._call_with_fixtures(function, {"self": instance, **given})

            yield f"{name}{list(given.values()) or ''}", run

    def _call_with_fixtures(self, function: Any, given: dict[str, Any]) -> Any:
        arguments = dict(given)
        # A decorator such as `mock.patch` supplies the arguments itself.
        required = function.__code__.co_argcount - len(function.__defaults__ or ())
        for name in [name for name in function.__code__.co_varnames[:required] if name not in given]:
            fixture = getattr(self.namespace.get(name), "__wrapped__", None)
            if fixture is None:
                raise NotImplementedError(f"the fixture {name!r} isn't defined in the tests")
            value = self._call_with_fixtures(fixture, {})
            arguments[name] = next(value) if hasattr(value, "gi_frame") else value
        owner = [arguments.pop("self")] if "self" in arguments else []
        return function(*owner, **arguments)

    def _call_tests(self) -> Iterator[Step]:
        """Yields the cases that APPS and LiveCodeBench give as the arguments and the result of a function."""
        for arguments, expected in self.calls:

            def run(arguments: Any = arguments, expected: Any = expected) -> None:
                name = self.entry_point or ""
                if isinstance(arguments, str):
                    import json

                    arguments, expected = [json.loads(line) for line in arguments.splitlines()], json.loads(expected)
                owner = self.namespace.get("Solution")
                function = eval(name, self.namespace) if owner is None else getattr(owner(), name)
                result = as_json(function(*arguments))
                # APPS wraps some expected results in a list.
                assert result == expected or [result] == expected

            yield f"{self.entry_point}(*{arguments!r}) == {expected!r}", run


def is_solution(node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id == SOLUTION_MODULE


def as_json(value: Any) -> Any:
    """Converts tuples to lists and keys to strings, because the expected results were stored as JSON."""
    if isinstance(value, (list, tuple)):
        return [as_json(item) for item in value]
    return {str(key): as_json(item) for key, item in value.items()} if isinstance(value, dict) else value


def parameter_sets(names: Any, rows: Any) -> list[dict[str, Any]]:
    names = [name.strip() for name in names.split(",") if name.strip()] if isinstance(names, str) else names
    is_wrapped = [type(row).__name__ == "ParameterSet" for row in rows]
    values = [
        row.values if wrapped else [row] if len(names) == 1 else row
        for row, wrapped in zip(rows, is_wrapped, strict=True)
    ]
    return [dict(zip(names, row, strict=True)) for row in values]


def is_test_case(kind: type) -> bool:
    return "unittest" in sys.modules and issubclass(kind, sys.modules["unittest"].TestCase)


def unittest_steps(kind: type) -> Iterator[Step]:
    unittest = sys.modules["unittest"]
    for name in unittest.defaultTestLoader.getTestCaseNames(kind):

        def run(name: str = name) -> None:
            if getattr(kind, "__unittest_skip__", False):
                raise Skipped
            try:
                unittest.TestSuite([kind(name)]).debug()
            except unittest.SkipTest:
                raise Skipped from None

        yield f"{kind.__name__}.{name}", run
