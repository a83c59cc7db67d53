"""Limits the resources of the solution's process, and measures its time."""

from __future__ import annotations

import ctypes
import errno
import os
import resource
import select
import struct
import sys
import time

MAX_FILE_BYTES = 16 << 20
MAX_OPEN_FILES = 64
MAX_THREADS = 128
POLL_SECONDS = 0.05
PAUSE_SECONDS = 0.0005
# A process that waits instead of computing may take this many times its time limit.
WAITING_FACTOR = 2

SIGKILL = 9
PR_SET_DUMPABLE, PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS = 4, 22, 38
SECCOMP_MODE_FILTER = 2
CLONE_THREAD = 0x10000
# Each machine's id for seccomp, and its numbers of clone, of prlimit64 and of the forbidden calls. Those start a
# process, inspect one, or hold memory that RLIMIT_AS doesn't count:
# fork, vfork, ptrace, process_vm_readv, process_vm_writev, unshare, memfd_create, shmget, msgget and semget.
SYSTEM_CALLS = {
    "x86_64": (0xC000003E, 56, 302, (57, 58, 101, 310, 311, 272, 319, 29, 68, 64)),
    "aarch64": (0xC00000B7, 220, 261, (117, 270, 271, 97, 279, 194, 186, 190)),
}
# All architectures number newer calls alike, from pidfd_send_signal on. The C library falls back to older ones.
FIRST_NEW_CALL = 424

LOAD, JUMP_IF_EQUAL, JUMP_IF_AT_LEAST, JUMP_IF_BITS, RETURN = 0x20, 0x15, 0x35, 0x45, 0x06
ALLOW, FAIL = 0x7FFF0000, 0x50000
NUMBER, ARCHITECTURE, FIRST_ARGUMENT = 0, 4, 16


def can_filter_calls() -> bool:
    return sys.platform == "linux" and os.uname().machine in SYSTEM_CALLS


def prctl(*arguments: int) -> None:
    padded = [*arguments, 0, 0, 0, 0][:5]
    if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, padded)):
        raise OSError(ctypes.get_errno(), "prctl failed")


def hide_own_memory() -> None:
    """Keeps other processes of the same user from reading this one, which holds the expected results."""
    if sys.platform == "linux":
        prctl(PR_SET_DUMPABLE, 0)


def filter_system_calls() -> None:
    """Installs a seccomp filter that allows threads, but no further process and no change to another's limits."""
    architecture, clone, prlimit, forbidden = SYSTEM_CALLS[os.uname().machine]
    allow, refuse, unknown = ((RETURN, 0, 0, result) for result in (ALLOW, FAIL | errno.EPERM, FAIL | errno.ENOSYS))
    program = [(LOAD, 0, 0, ARCHITECTURE), (JUMP_IF_EQUAL, 1, 0, architecture), unknown]
    program += [(LOAD, 0, 0, NUMBER), (JUMP_IF_AT_LEAST, 0, 1, FIRST_NEW_CALL), unknown]
    for number in forbidden:
        program += [(JUMP_IF_EQUAL, 0, 1, number), refuse]
    for number, condition in ((clone, (JUMP_IF_BITS, 0, 1, CLONE_THREAD)), (prlimit, (JUMP_IF_EQUAL, 0, 1, 0))):
        program += [(JUMP_IF_EQUAL, 0, 4, number), (LOAD, 0, 0, FIRST_ARGUMENT), condition, allow, refuse]
    program.append(allow)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(header))


def lower(limit: int, most: int) -> None:
    _, hard = resource.getrlimit(limit)
    most = most if hard == resource.RLIM_INFINITY else min(most, hard)
    resource.setrlimit(limit, (most, most))


def limit_memory(megabytes: int) -> None:
    lower(resource.RLIMIT_CORE, 0)
    # macOS doesn't support this limit.
    if sys.platform == "linux":
        lower(resource.RLIMIT_AS, megabytes << 20)


def confine(is_sandboxed: bool) -> None:
    """Applies the remaining limits to the current process, which is about to run the solution."""
    lower(resource.RLIMIT_FSIZE, MAX_FILE_BYTES)
    lower(resource.RLIMIT_NOFILE, MAX_OPEN_FILES)
    if is_sandboxed:
        # Outside a user namespace, this limit would count all processes of the user.
        lower(resource.RLIMIT_NPROC, MAX_THREADS)
    if is_sandboxed or can_filter_calls():
        filter_system_calls()


class TimeLimitExceeded(BaseException):
    """This is no `Exception`, so that tests which expect one don't catch it."""


class Stopwatch:
    """Limits the time of one test in a way that doesn't depend on the machine's load."""

    def __init__(self, process: int, seconds: float) -> None:
        self.process, self.seconds = process, seconds
        self.started = self._cpu_seconds()
        self.waited = 0.0
        self.allowed_wait = WAITING_FACTOR * seconds

    def _cpu_seconds(self) -> float:
        if sys.platform != "linux":
            return 0.0
        try:
            # This is the clock that clock_getcpuclockid(3) returns.
            return time.clock_gettime((~self.process << 3) | 2)
        except OSError:
            return 0.0

    def wait_for(self, readable: list[int], writable: list[int]) -> None:
        """Returns when one of the descriptors is ready."""
        self._check()
        while not any(select.select(readable, writable, [], POLL_SECONDS)):
            self.waited += POLL_SECONDS
            self._check()

    def pause(self) -> None:
        time.sleep(PAUSE_SECONDS)
        self.waited += PAUSE_SECONDS
        self._check()

    def _check(self) -> None:
        if self._cpu_seconds() - self.started > self.seconds:
            raise TimeLimitExceeded
        if self.waited > self.allowed_wait:
            # The process is either blocked, or it gets as little of a core as this one does.
            self.allowed_wait = WAITING_FACTOR * self.seconds / share_of_a_core()
            if self.waited > 0.75 * self.allowed_wait:
                raise TimeLimitExceeded


def share_of_a_core() -> float:
    """Measures which share of the time a busy process is running at the moment."""
    wall, cpu = time.monotonic(), time.process_time()
    while time.process_time() - cpu < POLL_SECONDS:
        pass
    return min(1.0, POLL_SECONDS / (time.monotonic() - wall))
