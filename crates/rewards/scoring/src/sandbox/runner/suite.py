"""Runs the tests' code as a script, and then lets a framework run the test functions and classes that it defines.

The script runs one top-level statement at a time, so that each assertion counts as a test.
"""

from __future__ import annotations

import ast
import json
import sys
import types
from collections.abc import Callable
from importlib import import_module
from typing import Any

from . import library, program, proxies, solution
from .analysis import Analysis, Statement, is_installed, split
from .names import Names
from .results import Results
from .syntax import FUNCTIONS, IMPORTS


def is_skip(error: BaseException) -> bool:
    return library.key_of(type(error)) == "unittest.SkipTest" or type(error).__name__ == "Skipped"


def is_test_case(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, library.find("unittest", "TestCase") or ())


def is_test_definition(statement: Statement) -> bool:
    prefix = "test" if isinstance(statement.node, FUNCTIONS) else "Test"
    return bool(statement.defines and statement.defines.startswith(prefix))


def as_json(value: Any) -> Any:
    """Converts tuples to lists and keys to strings, because the expected results were stored as JSON."""
    if isinstance(value, (list, tuple)):
        return [as_json(item) for item in value]
    return {str(key): as_json(item) for key, item in value.items()} if isinstance(value, dict) else value


class TestModule(types.ModuleType):
    """The part of the tests' namespace that a framework sees."""

    def __setattr__(self, name: str, value: Any) -> None:
        """`setup_module` may set a global variable through its argument."""
        vars(self)[name] = vars(sys.modules["__main__"])[name] = value


class Suite:
    def __init__(self, results: Results, tests: dict[str, Any], analysis: Analysis) -> None:
        self.results, self.remote, self.analysis = results, results.remote, analysis
        self.calls, self.entry_point = tests["calls"], tests["entry_point"]
        self.namespace = self.remote.namespace = solution.new_module("__main__")
        self.namespace["__file__"] = sys.argv[0] = "/tests.py"
        self.names = Names(self.remote, results.job, analysis)
        # Until the tests have used the solution, an error can only be their own.
        self.has_used_solution = False
        # The file in which each function or class has been defined.
        self.files: dict[str, str] = {}

    def run(self) -> None:
        self.results.begin()
        self._prepare()
        self._step(None, self.names.load)

        ended_file = None
        for statement in self.analysis.setup + self.analysis.statements:
            if statement.file != ended_file and not self._run_statement(statement):
                ended_file = statement.file

        self._run_checks()
        self._run_frameworks()
        for arguments, expected in self.calls:
            self._run_call(arguments, expected)

    def _prepare(self) -> None:
        source = self.analysis.source
        if any(call.endswith(("getsource", "getsourcelines")) for call in self.analysis.calls):
            self.results.cannot_run("they read the solution's source, which is in another process")
        self.remote.expects_stop_iteration = "StopIteration" in source
        self.remote.asserting_blocks = self.analysis.asserting_blocks()
        try:
            self.names.prepare()
            if "unittest" in source:
                import_module("runner.with_unittest").record_runs(self.results)
            if "pytest" in source and is_installed("pytest"):
                import_module("runner.with_pytest").defer_runs()
            self.remote.effects.watch(source)
        except Exception as error:  # noqa: BLE001
            self.results.cannot_run(solution.describe(error))

    def _step(self, name: str | None, run: Callable[[], Any]) -> None:
        try:
            run()
        except BaseException as error:  # noqa: BLE001
            self.results.add(name, self.results.explain(error))
        else:
            self.results.add(name, None)

    def _run_statement(self, statement: Statement) -> bool:
        """Returns whether the script goes on."""
        is_test = statement not in self.analysis.setup and self.analysis.is_test(statement)
        name = statement.source() if is_test else None
        self._note_use_of_solution(statement)
        self._keep_replaced_test(statement)
        if is_test and (function := statement.called_function()):
            self.results.finished.add(function)
        if is_test:
            self.results.finished |= self.analysis.called_methods(statement)

        try:
            self._execute(statement)
        except BaseException as error:  # noqa: BLE001
            return self._handle(error, statement, name)
        self.results.add(name, None)
        return True

    def _execute(self, statement: Statement) -> None:
        if statement.called_function() not in self.analysis.definitions:
            return program.execute([statement.node], self.namespace, statement.file)

        assert isinstance(statement.node, ast.Expr)
        result = eval(compile(ast.Expression(statement.node.value), statement.file, "eval"), self.namespace)
        if type(result) in (types.CoroutineType, types.GeneratorType) and self.analysis.is_test(statement):
            self.results.cannot_run(f"`{statement.source()}` returns a {type(result).__name__} that is never run")

    def _handle(self, error: BaseException, statement: Statement, name: str | None) -> bool:
        """Reports the exception of a statement, and returns whether the script goes on."""
        is_own = not self.remote.has_seen(error) and not self.remote.ended
        if is_own and isinstance(error, SystemExit):
            # A framework has already reported the results that its exit status sums up.
            if self.analysis.starts_framework(statement):
                return True
            if not error.code and not isinstance(error.__context__, SystemExit):
                self.results.add(name, None)
                return False
        if is_own and is_skip(error):
            if name is None:
                self.results.cannot_run(f"they are skipped: {error}")
            return True

        # pytest doesn't run the `__main__` block, so its test functions don't depend on it, but its assertions count.
        has_test_functions = any(map(is_test_definition, self.analysis.statements))
        is_incidental = is_own and name is None and not isinstance(error, AssertionError)
        if is_incidental and statement.is_in_main_block and has_test_functions:
            return False
        if (
            is_own
            and not self.has_used_solution
            and not self.results.failures
            and not self._imports_solution(statement)
        ):
            self.results.cannot_run(solution.describe(error))

        self.results.add(name, self.results.explain(error))
        return True

    def _imports_solution(self, statement: Statement) -> bool:
        imports = [node for node in statement.nodes if isinstance(node, ast.ImportFrom)]
        return any(node.module == self.names.module_name for node in imports)

    def _note_use_of_solution(self, statement: Statement) -> None:
        if self.has_used_solution or isinstance(statement.node, IMPORTS):
            return
        names = {name for one in self.analysis.reached_from(statement) for name in one.names}
        self.has_used_solution = not names.isdisjoint(self.names.all_from_solution())

    def _keep_replaced_test(self, statement: Statement) -> None:
        """Each item of a list of tests may use the same name for its test, which would hide the earlier ones."""
        name = statement.defines
        if name is None:
            return
        is_pending = is_test_definition(statement) or name == "check" or is_test_case(self.namespace.get(name))
        is_from_earlier_item = self.files.get(name, statement.file) != statement.file and name in self.namespace
        if is_pending and is_from_earlier_item and not self.analysis.is_used(name):
            kept = f"{name}#{len(self.namespace)}"
            self.namespace[kept] = self.namespace[name]
            if isinstance(self.namespace[kept], type):
                self.namespace[kept].__name__ = kept
        self.files[name] = statement.file

    def _run_checks(self) -> None:
        """HumanEval defines `check`, and leaves it to the harness to call it."""
        if not self.entry_point or "check" not in self.analysis.definitions or self.analysis.is_used("check"):
            return
        [entry] = split(self.entry_point, "<entry point>")
        assert isinstance(entry.node, ast.Expr)
        candidate = compile(ast.Expression(entry.node.value), entry.file, "eval")
        for check in [value for name, value in self.namespace.items() if name.partition("#")[0] == "check"]:
            self._step(f"check({self.entry_point})", lambda: check(eval(candidate, self.namespace)))  # noqa: B023

    def _test_module(self) -> types.ModuleType:
        """Returns the tests' names without those from the solution, and without test functions that are helpers."""
        module = TestModule("__main__")
        for name, value in self.namespace.items():
            is_defined_as_test = any(map(is_test_definition, self.analysis.definitions.get(name, [])))
            if proxies.is_proxy(value) and is_defined_as_test and not self.analysis.is_used(name):
                self.results.cannot_run(f"{name} is wrapped by the solution, which would decide its result")
            if proxies.is_proxy(value) or name in self.names.provided and self.names.provided[name] is value:
                continue

            is_function = type(value) is types.FunctionType and name.startswith("test")
            is_helper = is_function and value.__code__.co_argcount > 0 and self.analysis.is_used(name)
            if name not in self.results.finished and (not is_helper or hasattr(value, "pytestmark")):
                vars(module)[name] = value
        return module

    def _run_frameworks(self) -> None:
        module = self._test_module()
        has_test_cases = any(map(is_test_case, vars(module).values()))
        needs_pytest = has_test_cases and "pytest" in self.analysis.imported_modules() | self.analysis.read
        for name, value in vars(module).items():
            is_function = name.startswith("test") and callable(value)
            is_class = name.startswith("Test") and isinstance(value, type) and not is_test_case(value)
            if is_class and "test" in {member[:4] for member in dir(value)}:
                needs_pytest = True
                if value.__init__ is not object.__init__ and not self.analysis.is_used(name):
                    self.results.cannot_run(f"pytest doesn't run {name}, because it has a constructor")
            needs_pytest |= is_function

        if needs_pytest and is_installed("pytest"):
            import_module("runner.with_pytest").run(module, self.results)
        elif needs_pytest or has_test_cases:
            import_module("runner.with_unittest").run(module, self.results)

    def _run_call(self, arguments: Any, expected: Any) -> None:
        """Runs a case that APPS and LiveCodeBench give as the arguments and the result of a function."""

        def run() -> None:
            given, wanted = arguments, expected
            if isinstance(given, str):
                given, wanted = [json.loads(line) for line in given.splitlines()], json.loads(wanted)
            owner = self.namespace.get("Solution")
            function = eval(self.entry_point, self.namespace) if owner is None else getattr(owner(), self.entry_point)
            result = as_json(function(*given))
            # APPS wraps some expected results in a list.
            assert result == wanted or [result] == wanted

        self._step(f"{self.entry_point}(*{arguments!r}) == {expected!r}", run)
