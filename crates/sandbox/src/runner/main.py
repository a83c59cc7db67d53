"""The first process in the sandbox. It runs the tests, and starts the solution in a process of its own.

The coordinator sends a job on standard input, and then either the tests or one input after another. Each result is a
line of JSON on standard output: {"test", "error"} for a test, {"stdout", "error", "timed_out"} for an input,
{"broken"} if the tests themselves can't run, and {"done"} after the last test.
"""

from __future__ import annotations

# The module `signal` only adds enums to this one, which are slow to create.
import _signal as signal  # type: ignore[import-not-found]
import gc
import os
import sys

from . import channel, limits, solution
from .remote import Handle, Solution, SolutionEnded
from .suite import Skipped, Suite

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MAX_SHOWN_CHARACTERS = 200
# A test may take this many times the solution's limit for its own work, such as importing pytest.
TEST_TIME_FACTOR = 5


def report(**fields: Any) -> None:
    rest = memoryview(channel.to_json(fields) + b"\n")
    while rest:
        rest = rest[os.write(1, rest) :]


def shorten(text: str) -> str:
    text = text.encode(errors="replace").decode()
    return text if len(text) <= MAX_SHOWN_CHARACTERS else text[:MAX_SHOWN_CHARACTERS] + "…"


def explain(error: BaseException, remote: Solution) -> str:
    if remote.ended:
        return remote.ended
    if type(error) is AssertionError and not error.args and remote.last_result:
        result = remote.last_result[0]
        try:
            return "it returned " + (f"a {result._class_name}" if isinstance(result, Handle) else repr(result))
        except (Exception, SolutionEnded):  # noqa: BLE001
            return "it returned a value that can't be printed"
    return solution.describe(error)


def is_fault_of_tests(error: BaseException) -> bool:
    return isinstance(error, (ModuleNotFoundError, NotImplementedError)) and not hasattr(error, "is_from_solution")


def is_skip(error: BaseException) -> bool:
    pytest = sys.modules.get("pytest")
    return isinstance(error, Skipped) or pytest is not None and isinstance(error, pytest.skip.Exception)


def run_tests(job: dict[str, Any], remote: Solution) -> None:
    try:
        suite = Suite(remote, job, channel.receive(0))
    except SyntaxError as error:
        return report(broken=f"the tests are not valid Python: {error}")

    def stop(*_: Any) -> None:
        raise remote.end("the test didn't finish")

    signal.signal(signal.SIGPROF, stop)
    sys.stdout = solution.Printed()
    for name, run in suite.steps():
        remote.begin_test()
        suite.share_classes()
        problem = None
        try:
            signal.setitimer(signal.ITIMER_PROF, TEST_TIME_FACTOR * job["timeout_s"])
            run()
            signal.setitimer(signal.ITIMER_PROF, 0)
        except BaseException as error:  # noqa: BLE001
            signal.setitimer(signal.ITIMER_PROF, 0)
            if is_fault_of_tests(error):
                return report(broken=f"the tests can't run: {solution.describe(error)}")
            if is_skip(error):
                continue
            problem = explain(error, remote)
        problem = problem or remote.ended
        if name or problem:
            report(test=name and shorten(name), error=problem and shorten(problem))
        if problem and job["stops_at_failure"]:
            break
    report(done=True)


def scratch_file(content: bytes = b"") -> int:
    """Returns a file without a name. Programs for contests expect their input to have a size."""
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("scratch")
    else:
        descriptor = os.open("scratch", os.O_RDWR | os.O_CREAT | os.O_EXCL)
        os.unlink("scratch")
    os.pwrite(descriptor, content, 0)
    return descriptor


def run_on_input(job: dict[str, Any], text: str) -> None:
    stdin, stdout = scratch_file(text.encode(errors="replace")), scratch_file()
    errors, written = os.pipe()
    process = os.fork()
    if process == 0:
        solution.run_script(job, stdin, stdout, written)
    os.close(written)
    if os.read(errors, 1) != b"\n":
        raise RuntimeError("the limits can't be applied")
    stopwatch, error = limits.Stopwatch(process, job["timeout_s"]), b""
    timed_out = False
    try:
        while True:
            stopwatch.wait_for([errors], [])
            if not (part := os.read(errors, 1 << 16)):
                break
            error = (error + part)[:MAX_SHOWN_CHARACTERS]
        # The program may have closed the pipe itself.
        while (ended := os.waitpid(process, os.WNOHANG))[0] == 0:
            stopwatch.pause()
        problem = error.decode(errors="replace") or (ended[1] and "the program ended with an error") or None
    except limits.TimeLimitExceeded:
        os.kill(process, limits.SIGKILL)
        os.waitpid(process, 0)
        problem = f"it took more than {job['timeout_s']:g} s"
        timed_out = True
    printed = os.pread(stdout, os.fstat(stdout).st_size, 0)
    for descriptor in (stdin, stdout, errors):
        os.close(descriptor)
    report(stdout=printed.decode(errors="replace"), error=problem, timed_out=timed_out)


def run_on_inputs(job: dict[str, Any]) -> None:
    while True:
        try:
            text = channel.receive(0)
        except EOFError:
            return
        run_on_input(job, text)


def main() -> None:
    # The bootstrap has turned the garbage collector off, because the runner's own objects are never garbage.
    gc.freeze()
    gc.enable()
    job = channel.receive(0)
    sys.path[:] = job["module_path"]
    # In the sandbox this is process 1, which gets only the signals that it has a handler for.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    limits.hide_own_memory()
    limits.limit_memory(job["memory_mb"])
    if job["reads_stdin"]:
        run_on_inputs(job)
    else:
        remote = Solution(job)
        run_tests(job, remote)
        remote.end("the tests are over")
        os.waitpid(remote.process, 0)
    # Nothing here needs saving, and an orderly end would take milliseconds.
    os._exit(0)
