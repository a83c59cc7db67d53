"""Runs tests with unittest. Without pytest, it also runs the plain test functions and classes that need no fixture."""

from __future__ import annotations

import inspect
import types
import unittest
from collections.abc import Callable, Iterator
from typing import Any

from . import solution
from .functions import call_test
from .results import Results


def name_of(test: unittest.TestCase) -> str:
    return getattr(test, "plain_name", None) or f"{type(test).__name__}.{test._testMethodName}"


def check_is_awaited(test: Any, results: Results) -> None:
    """`TestCase` lets a coroutine or a generator pass without running it."""
    method = getattr(test, test._testMethodName, None)
    is_async = inspect.iscoroutinefunction(method) and not isinstance(test, unittest.IsolatedAsyncioTestCase)
    if is_async or inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
        results.cannot_run(f"unittest never runs the body of {name_of(test)}")


class Recorder(unittest.TextTestResult):
    """Reports each test once, however many of its subtests and cleanups fail."""

    results: Results

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self.problems: list[str] = []
        self.is_counted = True
        # The errors of `setUpClass` and `setUpModule`, by unittest's description of them.
        self.setup_problems: dict[str, str] = {}

    def startTest(self, test: unittest.TestCase) -> None:
        check_is_awaited(test, self.results)
        super().startTest(test)
        self.results.begin()

    def stopTest(self, test: unittest.TestCase) -> None:
        super().stopTest(test)
        self.results.finished.add(name_of(test))
        if self.problems or self.is_counted:
            self.results.add(name_of(test), self.problems[0] if self.problems else None)
        else:
            self.results.add_skipped(name_of(test))
        self.problems, self.is_counted = [], True

    def _add_problem(self, test: Any, error: Any) -> None:
        problem = self.results.explain(error[1])
        if isinstance(test, unittest.TestCase):
            self.problems.append(problem)
        elif str(test).startswith("setUp"):
            self.setup_problems[str(test)] = problem
        else:
            self.results.add(str(test), problem)

    def addError(self, test: unittest.TestCase, err: Any) -> None:
        self._add_problem(test, err)
        super().addError(test, err)

    def addFailure(self, test: unittest.TestCase, err: Any) -> None:
        self._add_problem(test, err)
        super().addFailure(test, err)

    def addSubTest(self, test: unittest.TestCase, subtest: unittest.TestCase, err: Any) -> None:
        if err is not None:
            self._add_problem(test, err)
        super().addSubTest(test, subtest, err)

    def addUnexpectedSuccess(self, test: unittest.TestCase) -> None:
        self.problems.append("it is expected to fail, but it passed")
        super().addUnexpectedSuccess(test)

    def addExpectedFailure(self, test: unittest.TestCase, err: Any) -> None:
        self.is_counted = False
        super().addExpectedFailure(test, err)

    def addSkip(self, test: unittest.TestCase, reason: str) -> None:
        if isinstance(test, unittest.TestCase) and not hasattr(test, "test_case"):
            self.is_counted = False
        super().addSkip(test, reason)


def record_runs(results: Results) -> None:
    """Reports the tests of every run, also of one that the script starts with `unittest.main()`."""
    Recorder.results = results
    unittest.TextTestRunner.resultclass = Recorder


def call_hook(owner: Any, name: str, argument: Any) -> None:
    """Calls a function such as `setup_method` if there is one. Its argument is optional."""
    if hook := getattr(owner, name, None):
        hook(*[argument][: len(inspect.signature(hook).parameters)])


def plain_case(module: types.ModuleType, owner: Any, names: list[str]) -> type[unittest.TestCase]:
    """Wraps the test functions of a module, or the test methods of a plain class."""
    scope = "function" if owner is module else "method"

    def method_for(name: str) -> Callable[[Any], None]:
        def method(test: unittest.TestCase) -> None:
            instance = owner if owner is module else owner()
            function = getattr(instance, name)
            parameters = inspect.signature(function).parameters.values()
            required = [one for one in parameters if one.default is one.empty and one.kind != one.VAR_POSITIONAL]
            if len(required) > len(getattr(function, "patchings", [])):
                raise NotImplementedError(f"{name} needs a fixture, and pytest isn't installed")

            call_hook(instance, f"setup_{scope}", function)
            test.addCleanup(call_hook, instance, f"teardown_{scope}", function)
            call_test(function, {})

        # This copies the marks of `unittest.skip` and its relatives.
        vars(method).update(getattr(getattr(owner, name), "__dict__", {}))
        vars(method).pop("__wrapped__", None)
        return method

    members: dict[str, Any] = {name: method_for(name) for name in names}
    prefix = "" if owner is module else f"{owner.__name__}."
    members["plain_name"] = property(lambda test: prefix + test._testMethodName)
    if owner is not module:
        members["setUpClass"] = classmethod(lambda _: call_hook(owner, "setup_class", owner))
        members["tearDownClass"] = classmethod(lambda _: call_hook(owner, "teardown_class", owner))
    return type(owner.__name__, (unittest.TestCase,), {**members, "__module__": "__main__"})


def load(case: type[unittest.TestCase], results: Results) -> list[unittest.TestCase]:
    """Leaves out the methods that the script has run, which may take arguments."""
    names = unittest.defaultTestLoader.getTestCaseNames(case) or ["runTest"]
    remaining = [name for name in names if hasattr(case, name) and f"{case.__name__}.{name}" not in results.finished]
    try:
        return [case(name) for name in remaining]
    except Exception as error:  # noqa: BLE001
        results.cannot_run(f"unittest can't load {case.__name__} ({solution.describe(error)})")


def collect(module: types.ModuleType, owner: Any, results: Results) -> Iterator[unittest.TestCase]:
    """Yields the tests of a module or a plain class, including inherited ones, in the order of their definition."""
    if not getattr(owner, "__test__", True):
        return
    scopes = [owner] if owner is module else reversed(owner.__mro__)
    members = {name: getattr(owner, name) for scope in scopes for name in vars(scope) if not name.startswith("__")}
    functions = [name for name, value in members.items() if name.startswith("test") and inspect.isroutine(value)]
    case = plain_case(module, owner, functions) if functions else None

    for name, value in members.items():
        if case and name in functions:
            yield case(name)
        elif isinstance(value, type) and issubclass(value, unittest.TestCase):
            if value.__module__ != "unittest.case":
                yield from load(value, results)
        elif isinstance(value, type) and name.startswith("Test") and value.__init__ is object.__init__:  # type: ignore[misc]
            yield from collect(module, value, results)


def run(module: types.ModuleType, results: Results) -> None:
    record_runs(results)
    for pytest_name, own_name in (("setup_module", "setUpModule"), ("teardown_module", "tearDownModule")):
        if hasattr(module, pytest_name):
            results.remote.namespace[own_name] = lambda name=pytest_name: call_hook(module, name, module)

    tests = [test for test in collect(module, module, results) if name_of(test) not in results.finished]
    recorder: Any = unittest.TextTestRunner(verbosity=0).run(unittest.TestSuite(tests))

    # A failed setup fails each of its tests. Otherwise, causing one would raise the fraction that passes.
    for test in tests:
        for description, problem in recorder.setup_problems.items():
            is_affected = description.startswith("setUpModule") or description.endswith(f".{type(test).__qualname__})")
            if is_affected and name_of(test) not in results.finished:
                results.finished.add(name_of(test))
                results.add(name_of(test), problem)
