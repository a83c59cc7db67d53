"""Runs tests with pytest. They are collected from memory, because the solution could read a file."""

from __future__ import annotations

import inspect
import os
import types
import unittest
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, NoReturn

import pytest

from . import solution
from .functions import call_test
from .results import Results
from .with_unittest import check_is_awaited

UNUSED_PLUGINS = ["cacheprovider", "doctest", "faulthandler", "junitxml", "pastebin", "stepwise"]
UNUSED_PLUGINS += ["threadexception", "unraisableexception"]
# No file may configure pytest, and its reports of failures are not used.
ARGUMENTS = ["-c", os.devnull, "--rootdir=/", "--noconftest", "--assert=plain", "--capture=no", "--tb=no", "-qq"]
ARGUMENTS += [f"-pno:{name}" for name in UNUSED_PLUGINS]

# The session that is ready to collect tests, if this process was forked from within one.
started: list[pytest.Session] = []


def start(then: Callable[[], NoReturn]) -> NoReturn:
    """Configures pytest, which takes longer than most tests, and calls `then` where pytest would collect files."""

    class Starter:
        @pytest.hookimpl(tryfirst=True)
        def pytest_collection(self, session: pytest.Session) -> None:
            session.config.pluginmanager.unregister(name="terminalreporter")
            started.append(session)
            del os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"]
            then()

        # pytest would name this folder after the test's parameters, which include the expected value.
        @pytest.fixture
        def tmp_path(self, tmp_path_factory: pytest.TempPathFactory) -> Path:
            return tmp_path_factory.mktemp("test")

    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    status = run_pytest(ARGUMENTS, plugins=[Starter()])
    raise RuntimeError(f"pytest ended with status {status}")


run_pytest = pytest.main


def defer_runs() -> None:
    """Makes the script's own call of `pytest.main` do nothing, because its tests are run afterwards."""
    pytest.main = lambda *_, **__: pytest.ExitCode.OK


class Module(pytest.Module):
    module_object: types.ModuleType

    def _getobj(self) -> types.ModuleType:
        return self.module_object


def name_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[2].replace("::", ".")


class Recorder:
    """Reports each test once, whichever of its setup, call and teardown fail."""

    def __init__(self, results: Results) -> None:
        self.results = results
        self.problems: list[str] = []
        self.is_counted = True

    def pytest_exception_interact(self, node: pytest.Item | pytest.Collector, call: Any) -> None:
        if isinstance(node, pytest.Item):
            return
        error = call.excinfo.value
        if not self.results.failures and not self.results.remote.has_seen(error):
            self.results.cannot_run(solution.describe(error))
        self.results.add(None, self.results.explain(error))

    @pytest.hookimpl(tryfirst=True)
    def pytest_pyfunc_call(self, pyfuncitem: pytest.Function) -> bool:
        arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
        call_test(pyfuncitem.obj, arguments)
        return True

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: Any, call: Any) -> Generator[None, Any, None]:
        # Formatting a traceback is slow, and it would call the solution to print each variable.
        item.repr_failure = item._repr_failure_py = lambda *_, **__: ""
        report = (yield).get_result()

        error = call.excinfo.value if call.excinfo else None
        if isinstance(error, pytest.FixtureLookupError):
            self.results.cannot_run(f"the fixture {error.argname!r} isn't defined")
        if report.failed:
            self.problems.append(str(report.longrepr) if error is None else self.results.explain(error))
        elif report.skipped or hasattr(report, "wasxfail"):
            self.is_counted = False

    def run(self, item: Any, following: pytest.Item | None) -> None:
        # Before version 8.4, pytest takes such a test for an expected failure.
        if inspect.isgeneratorfunction(item.obj):
            self.results.cannot_run(f"{item.name} has a yield, so its body is never run")
        if item.cls and issubclass(item.cls, unittest.TestCase):
            check_is_awaited(item.cls(item.name), self.results)
        for name, definitions in item._fixtureinfo.name2fixturedefs.items():
            if is_async(definitions[-1].func):
                self.results.cannot_run(f"the fixture {name!r} is async")

        # Otherwise pytest searches for the test's source file, which doesn't exist.
        vars(item)["location"] = ("tests.py", None, item.name)
        self.problems, self.is_counted = [], True
        self.results.begin()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)

        if self.problems or self.is_counted:
            self.results.add(name_of(item), self.problems[0] if self.problems else None)
        else:
            self.results.add_skipped(name_of(item))


def is_async(function: Any) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def run(module: types.ModuleType, results: Results) -> NoReturn:
    if not started:
        start(lambda: run(module, results))
    [session] = started
    recorder = Recorder(results)
    session.config.pluginmanager.register(recorder)

    Module.module_object = module
    collector = Module.from_parent(session, path=Path("/tests.py"))
    items = [item for item in session.genitems(collector) if name_of(item) not in results.finished]
    session.items = items
    if not any("caplog" in getattr(item, "fixturenames", ()) for item in items):
        session.config.pluginmanager.unregister(name="logging-plugin")
    session.config.hook.pytest_collection_modifyitems(session=session, config=session.config, items=items)

    for place, item in enumerate(items, start=1):
        recorder.run(item, items[place] if place < len(items) else None)
    results.exit()
