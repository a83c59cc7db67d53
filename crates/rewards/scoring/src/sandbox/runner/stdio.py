"""Runs the solution as a program, in a new process for each input."""

from __future__ import annotations

import atexit
import builtins
import io
import os
import signal
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from . import channel, limits, program, solution
from .results import MAX_SHOWN_CHARACTERS

FOLDERS_OF_DESCRIPTORS = ("/dev/fd", "/proc/self/fd")
STREAMS = {"/dev/stdin": 0, "/dev/stdout": 1, "/dev/stderr": 2}
STREAMS.update({f"{folder}/{number}": number for folder in FOLDERS_OF_DESCRIPTORS for number in range(3)})


def scratch_file(content: bytes = b"") -> int:
    """Returns a file without a name. Programs for contests expect their input to have a size."""
    # Some builds of Python lack `os.memfd_create`, although the C library has it.
    descriptor = limits.LIBC.memfd_create(b"scratch", 0) if hasattr(limits.LIBC, "memfd_create") else -1
    if descriptor < 0:
        descriptor = os.open("scratch", os.O_RDWR | os.O_CREAT | os.O_EXCL)
        os.unlink("scratch")
    os.pwrite(descriptor, content, 0)
    return descriptor


def provide_stream_paths() -> None:
    """Lets a program open `/dev/stdin` and its relatives. The real ones are links into /proc, which isn't mounted."""

    def redirected(original: Callable[..., Any], on_descriptor: Callable[..., Any]) -> Callable[..., Any]:
        def open_file(file: Any, *arguments: Any, **keywords: Any) -> Any:
            number = STREAMS.get(os.fsdecode(file)) if isinstance(file, (str, bytes, os.PathLike)) else None
            if number is None:
                return original(file, *arguments, **keywords)
            return on_descriptor(os.dup(number), *arguments, **keywords)

        # Like the original, this doesn't become a method when a class stores it, as pathlib's accessor does.
        return staticmethod(open_file)

    builtins.open = io.open = redirected(open, open)
    os.open = redirected(os.open, lambda descriptor, *_, **__: descriptor)


def finish_as_python_does(namespace: dict[str, Any]) -> None:
    """Does what a forked process skips at its end. Programs for contests start a thread to get a larger stack."""
    if threading := sys.modules.get("threading"):
        for thread in threading.enumerate():
            if thread is not threading.current_thread() and not thread.daemon:
                thread.join()
    atexit._run_exitfuncs()

    own_files = [value for value in namespace.values() if isinstance(value, io.IOBase)]
    for stream in (sys.stdout, sys.__stdout__, *own_files):
        if stream and not getattr(stream, "closed", False):
            stream.flush()


def run_script(job: dict[str, Any], stdin: int, stdout: int, report: int) -> NoReturn:
    """`report` gets a line once the limits are set, and then any error."""
    status = 1
    try:
        solution.keep_only(stdin, stdout, [report])
        limits.confine(job["is_sandboxed"])
        if job["is_sandboxed"]:
            provide_stream_paths()
        os.write(report, b"\n")

        namespace = solution.new_module("__main__")
        try:
            program.execute(program.script(job["blocks"]), namespace)
        except SystemExit as end:
            if end.code:
                raise
        finish_as_python_does(namespace)
        status = 0
    except BaseException as error:  # noqa: BLE001
        os.write(report, solution.describe(error).encode(errors="replace"))
    finally:
        os._exit(status)


def wait_for_end(process: int, errors: int, seconds: float) -> str | None:
    """Returns the program's error, if it has one."""
    stopwatch = limits.Stopwatch(process, seconds)
    error = b""
    while True:
        stopwatch.wait_for([errors], [])
        if not (part := os.read(errors, 1 << 16)):
            break
        error = (error + part)[:MAX_SHOWN_CHARACTERS]

    # The program may have closed the pipe itself.
    while (ended := os.waitpid(process, os.WNOHANG))[0] == 0:
        stopwatch.pause()
    return error.decode(errors="replace") or ("the program ended with an error" if ended[1] else None)


def run_on_input(job: dict[str, Any], text: str) -> None:
    stdin, stdout = scratch_file(text.encode(errors="replace")), scratch_file()
    errors, written = os.pipe()
    process = os.fork()
    if process == 0:
        run_script(job, stdin, stdout, written)
    os.close(written)
    if os.read(errors, 1) != b"\n":
        raise RuntimeError("the limits can't be applied")

    timed_out = False
    try:
        problem = wait_for_end(process, errors, job["timeout_s"])
    except limits.TimeLimitExceeded:
        os.kill(process, signal.SIGKILL)
        os.waitpid(process, 0)
        problem = f"it took more than {job['timeout_s']:g} s"
        timed_out = True

    printed = os.pread(stdout, os.fstat(stdout).st_size, 0)
    for descriptor in (stdin, stdout, errors):
        os.close(descriptor)
    channel.report(kind="output", stdout=printed.decode(errors="replace"), error=problem, timed_out=timed_out)


def run_on_inputs(job: dict[str, Any]) -> None:
    while (text := channel.receive(channel.JOBS)) is not None:
        run_on_input(job, text)
