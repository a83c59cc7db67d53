"""Limits the resources of the solution's process, and measures its time."""

from __future__ import annotations

import ctypes
import errno
import os
import resource
import struct
import sys
from select import select
from time import clock_gettime, monotonic, process_time, sleep

MAX_FILE_BYTES = 16 << 20
MAX_OPEN_FILES = 64
MAX_THREADS = 128
POLL_SECONDS = 0.05
PAUSE_SECONDS = 0.0005
# A process that waits instead of computing may take this many times its time limit.
WAITING_FACTOR = 2

PR_SET_DUMPABLE, PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS = 4, 22, 38
SECCOMP_MODE_FILTER = 2
CLONE_THREAD = 0x10000
# Each machine's id for seccomp, and its numbers of clone and of prlimit64.
MACHINES = {"x86_64": (0xC000003E, 56, 302), "aarch64": (0xC00000B7, 220, 261)}
# The numbers of each forbidden call on these machines.
FORBIDDEN_CALLS = {
    # These start a process or inspect one.
    "fork": (57, None),
    "vfork": (58, None),
    "ptrace": (101, 117),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    "unshare": (272, 97),
    # These hold memory that RLIMIT_AS doesn't count, or that outlives the process.
    "memfd_create": (319, 279),
    "shmget": (29, 194),
    "msgget": (68, 186),
    "semget": (64, 190),
    "mq_open": (240, 180),
    "add_key": (248, 217),
    "request_key": (249, 218),
    "keyctl": (250, 219),
    # These could slow down the processes that test later completions.
    "setpriority": (141, 140),
    "sched_setparam": (142, 118),
    "sched_setscheduler": (144, 119),
    "sched_setaffinity": (203, 122),
    "sched_setattr": (314, 274),
    "ioprio_set": (251, 30),
}
# All architectures number newer calls alike, from pidfd_send_signal on. The C library falls back to older ones.
FIRST_NEW_CALL = 424

LOAD, JUMP_IF_EQUAL, JUMP_IF_AT_LEAST, JUMP_IF_BITS, RETURN = 0x20, 0x15, 0x35, 0x45, 0x06
ALLOW, FAIL = 0x7FFF0000, 0x50000
NUMBER, ARCHITECTURE, FIRST_ARGUMENT = 0, 4, 16

LIBC = ctypes.CDLL(None, use_errno=True)


def can_filter_calls() -> bool:
    return sys.platform == "linux" and os.uname().machine in MACHINES


def prctl(*arguments: int) -> None:
    padded = [*arguments, 0, 0, 0, 0][:5]
    if LIBC.prctl(*map(ctypes.c_ulong, padded)):
        raise OSError(ctypes.get_errno(), "prctl failed")


def hide_own_memory() -> None:
    """Keeps other processes of the same user from reading this one, which holds the expected results."""
    if sys.platform == "linux":
        prctl(PR_SET_DUMPABLE, 0)


def filter_system_calls() -> None:
    """Installs a seccomp filter that allows threads, but no further process and no change to another's limits."""
    machine = os.uname().machine
    architecture, clone, prlimit = MACHINES[machine]
    column = list(MACHINES).index(machine)
    forbidden = [number for numbers in FORBIDDEN_CALLS.values() if (number := numbers[column])]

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
            return clock_gettime((~self.process << 3) | 2)
        except OSError:
            return 0.0

    def wait_for(self, readable: list[int], writable: list[int]) -> None:
        """Returns when one of the descriptors is ready."""
        self._check()
        while not any(select(readable, writable, [], POLL_SECONDS)):
            self.waited += POLL_SECONDS
            self._check()

    def pause(self) -> None:
        sleep(PAUSE_SECONDS)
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
    wall, cpu = monotonic(), process_time()
    while process_time() - cpu < POLL_SECONDS:
        pass
    return min(1.0, POLL_SECONDS / (monotonic() - wall))
