"""Runs a command with a TINA_PYTHON that starts the PyTorch backend's runner without importing PyTorch again.

    python .ci/pytorch/preloaded_torch.py COMMAND...

Importing PyTorch and transformers takes ten seconds, and the tests start dozens of runners. So this process imports them
once, and forks for each runner. The process that Tina starts is only a launcher: it hands its pipes to the fork, and
each of the two ends when the other does. This needs Linux.
"""

import gc
import importlib
import json
import os
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any, NoReturn, TextIO

MODULES = ["torch", "transformers.modeling_utils", "transformers.models.llama.modeling_llama", "peft"]
# transformers reads this variable when it is imported, so a fork would ignore another value.
READ_AT_IMPORT = "HF_MODULES_CACHE"
STANDARD_STREAMS = [0, 1, 2]


def launch(address: str, cache: str, arguments: list[str]) -> NoReturn:
    """Takes the place of Python. Whatever isn't a runner gets an ordinary interpreter."""
    is_runner = len(arguments) == 2 and arguments[0] == "-c"
    if not is_runner or os.environ.get(READ_AT_IMPORT, "") != cache:
        os.execv(sys.executable, [sys.executable, *arguments])

    connection = socket.socket(socket.AF_UNIX)
    connection.connect(address)
    socket.send_fds(connection, [b"\0"], STANDARD_STREAMS)
    request = {"source": arguments[1], "folder": os.getcwd(), "environment": dict(os.environ)}
    connection.sendall(json.dumps(request).encode() + b"\n")

    status = int(connection.makefile().readline())
    if status < 0:
        os.kill(os.getpid(), -status)
    sys.exit(status)


def run(request: dict[str, Any], streams: list[int]) -> None:
    """Does what `python -c` would have done in the launcher."""
    for stream, number in zip(streams, STANDARD_STREAMS, strict=True):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.path[0] = ""
    exec(request["source"], {"__name__": "__main__"})  # noqa: S102


def supervise(connection: socket.socket) -> None:
    """Forks a runner, kills it if its launcher ends, and otherwise tells the launcher its exit status."""
    _, streams, _, _ = socket.recv_fds(connection, 1, len(STANDARD_STREAMS))
    request = json.loads(connection.makefile().readline())
    runner = os.fork()
    if runner == 0:
        run(request, streams)
        return
    for stream in streams:
        os.close(stream)

    if has_input_before_end(connection, runner):
        os.kill(runner, signal.SIGKILL)
        os.waitpid(runner, 0)
    else:
        status = os.waitstatus_to_exitcode(os.waitpid(runner, 0)[1])
        connection.sendall(f"{status}\n".encode())


def has_input_before_end(source: socket.socket, process: int) -> bool:
    """Waits until the socket can be read or the child has ended, and leaves the child's exit status to the caller."""
    while os.waitid(os.P_PID, process, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        if select.select([source], [], [], 0.1)[0]:
            return True
    return False


def supervise_in_fork(connection: socket.socket) -> None:
    if os.fork() != 0:
        return
    # A fork must never return, because it would remove the folder of the socket. Even printing can raise an
    # exception, if a test has killed the process that reads standard error.
    status = 1
    try:
        supervise(connection)
        status = 0
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
    finally:
        os._exit(status)


def preload() -> None:
    for module in MODULES:
        importlib.import_module(module)


def serve(command: list[str], output: TextIO | None = None, errors: TextIO | None = None) -> int:
    preload()
    # Otherwise each fork's garbage collector would touch, and thereby copy, all that was imported.
    gc.freeze()

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        address, launcher = f"{folder}/socket", Path(folder, "python")
        listener.bind(address)
        listener.listen()
        words = [sys.executable, os.path.abspath(__file__), "--launch", address, os.environ.get(READ_AT_IMPORT, "")]
        launcher.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        launcher.chmod(0o700)

        child = subprocess.Popen(
            command, stdout=output, stderr=errors, env={**os.environ, "TINA_PYTHON": str(launcher)}
        )
        while has_input_before_end(listener, child.pid):
            with listener.accept()[0] as connection:
                supervise_in_fork(connection)

    # Triton would report frozen objects as leaks when Python ends.
    gc.unfreeze()
    return child.wait()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--launch", address, cache, *arguments]:
            launch(address, cache, arguments)
        case [_, *_]:
            sys.exit(serve(sys.argv[1:]))
        case _:
            sys.exit(__doc__)
