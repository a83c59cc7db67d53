"""Times each test, and reports its result to the coordinator."""

from __future__ import annotations

import signal
from os import _exit, waitpid
from signal import setitimer
from typing import Any, NoReturn

from . import channel, proxies, solution
from .peer import Interruption
from .remote import Solution

MAX_SHOWN_CHARACTERS = 200
# A test may take this many times the solution's limit as CPU time for its own work.
TEST_TIME_FACTOR = 5
# A test that blocks, for example on an event that the solution never sets, ends after this many seconds or limits.
MIN_BLOCKED_SECONDS = 60
BLOCKED_TIME_FACTOR = 20


def shorten(text: str) -> str:
    text = text.encode(errors="replace").decode()
    return text if len(text) <= MAX_SHOWN_CHARACTERS else text[:MAX_SHOWN_CHARACTERS] + "…"


class Results:
    def __init__(self, job: dict[str, Any], remote: Solution) -> None:
        self.job, self.remote = job, remote
        self.failures = 0
        # The tests that have run, as "function" or "Class.method". A framework doesn't repeat them.
        self.finished: set[str] = set()
        signal.signal(signal.SIGPROF, self._time_out)
        signal.signal(signal.SIGALRM, self._time_out)

    def _time_out(self, *_: Any) -> None:
        raise self.remote.end("the test didn't finish")

    def begin(self) -> None:
        """Starts the time limits again. They repeat, because a test may catch their exception."""
        self.remote.begin_test()
        seconds = self.job["timeout_s"]
        setitimer(signal.ITIMER_PROF, TEST_TIME_FACTOR * seconds, seconds)
        setitimer(signal.ITIMER_REAL, max(MIN_BLOCKED_SECONDS, BLOCKED_TIME_FACTOR * seconds), seconds)

    def explain(self, error: BaseException) -> str:
        """Returns why a test has failed. If the tests themselves are at fault, it ends the process."""
        if self.remote.ended:
            return self.remote.ended
        is_missing = isinstance(error, (ModuleNotFoundError, NotImplementedError))
        if is_missing and not self.remote.has_seen(error):
            self.cannot_run(solution.describe(error))

        try:
            if type(error) is AssertionError and not error.args and self.remote.last_result:
                result = self.remote.last_result[0]
                return "it returned " + (f"a {type(result).__name__}" if proxies.is_proxy(result) else repr(result))
            return solution.describe(error)
        except (Exception, Interruption):  # noqa: BLE001
            return "it returned a value that can't be printed"

    def add(self, name: str | None, problem: str | None) -> None:
        """Reports a test. A step without a name only prepares tests, and counts only if it fails."""
        problem = problem or self.remote.ended
        if name or problem:
            channel.report(kind="test", test=name and shorten(name), error=problem and shorten(problem))
        if problem:
            self.failures += 1
            if self.job["stops_at_failure"]:
                self.exit()
        self.begin()

    def add_skipped(self, name: str) -> None:
        if self.remote.ended:
            self.add(name, self.remote.ended)

    def cannot_run(self, reason: str) -> NoReturn:
        channel.report(kind="broken", reason=f"the tests can't run: {shorten(reason)}")
        self.exit()

    def exit(self) -> NoReturn:
        """Nothing here needs saving, and an orderly end would take milliseconds."""
        setitimer(signal.ITIMER_PROF, 0)
        setitimer(signal.ITIMER_REAL, 0)
        self.remote.end("the tests are over")
        waitpid(self.remote.process, 0)
        _exit(0)
