"""The first process in the sandbox. It imports what the tests need, and then forks once for each completion.

It never reads a completion or a test, so every fork starts from the same state. The fork runs the tests, and starts
the solution in a process of its own.

The coordinator sends the settings once. For each completion it sends one byte, a job, and then either the tests or one
input after another, up to a null. Each report is a line of JSON, whose kinds are listed in `session.rs`.
"""

from __future__ import annotations

import gc
import itertools
import os
import signal
import site
import sys
from importlib import import_module
from typing import Any, NoReturn

from . import channel, limits, solution, stdio
from .analysis import Analysis, is_installed
from .effects import Printed
from .folder import WorkingFolder
from .remote import Solution
from .results import Results
from .suite import Suite


def run_tests(job: dict[str, Any]) -> NoReturn:
    results = Results(job, Solution(job))
    tests = channel.receive(channel.JOBS)
    sys.stdout, sys.stderr = Printed(), Printed()
    try:
        analysis = Analysis(job["setup"], tests["code"], tests["entry_point"])
    except (SyntaxError, ValueError) as error:
        results.cannot_run(f"they are not valid Python: {error}")

    channel.report(kind="started")
    Suite(results, tests, analysis).run()
    results.exit()


def run_job(settings: dict[str, Any]) -> NoReturn:
    try:
        job = channel.receive(channel.JOBS) | settings
        limits.limit_memory(job["memory_mb"])
        if job["reads_stdin"]:
            stdio.run_on_inputs(job)
            os._exit(0)
        run_tests(job)
    except BaseException as error:  # noqa: BLE001
        channel.report(kind="crashed", reason=solution.describe(error))
    finally:
        os._exit(1)


def has_children() -> bool:
    try:
        os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return False
    return True


def seed_forks() -> None:
    """Makes scores repeatable if the tests or the solution use unseeded random numbers. Each gets its own stream."""
    generators = [import_module("random")]
    if "numpy" in sys.modules:
        generators.append(import_module("numpy.random"))
    depths = itertools.count(1)

    def seed() -> None:
        depth = next(depths)
        for generator in generators:
            generator.seed(depth)

    os.register_at_fork(after_in_child=seed)


def serve(settings: dict[str, Any]) -> NoReturn:
    """Ends after a completion that has left something behind which can't be removed, so that no other one sees it."""
    folder = WorkingFolder()
    seed_forks()
    # Collecting these objects in a fork would copy their pages.
    gc.freeze()
    gc.enable()

    while os.read(channel.JOBS, 1):
        process = os.fork()
        if process == 0:
            run_job(settings)
        _, status = os.waitpid(process, os.WUNTRACED)

        is_reusable = status == 0 and not has_children() and folder.restore()
        channel.report(kind="ended", is_complete=status == 0, is_reusable=is_reusable)
        if not is_reusable:
            break
    os._exit(0)


def main() -> NoReturn:
    gc.disable()
    channel.take_standard_streams()
    settings = channel.receive(channel.JOBS)
    sys.path[:] = settings["module_path"]
    site.setquit()
    # In the sandbox this is process 1, which gets only the signals that it has a handler for.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    limits.hide_own_memory()

    preloaded = [name for name in settings["preloaded"] if is_installed(name.partition(".")[0])]
    for name in preloaded:
        try:
            import_module(name)
        except Exception:  # noqa: BLE001, S112
            # The tests that import it report the error.
            continue
    if "unittest" in sys.modules:
        import_module("runner.with_unittest")
    if "pytest" in sys.modules:
        import_module("runner.with_pytest").start(lambda: serve(settings))
    serve(settings)
