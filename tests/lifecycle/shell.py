"""Runs commands in a sequence's folder, and records them as a shell script."""

import contextlib
import os
import re
import select
import shlex
import signal
import subprocess
import time
from pathlib import Path


class Hang(Exception):
    pass


class Process(contextlib.AbstractContextManager["Process"]):
    def __init__(self, shell: "Shell", arguments: list[str], variables: dict[str, str]) -> None:
        self.output = ""
        self.timeout = shell.timeout
        self.child = subprocess.Popen(
            ["tina", *arguments],
            cwd=shell.folder,
            env=shell.variables | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

    def __exit__(self, *error: object) -> None:
        self.kill()
        assert self.child.stdout
        self.child.stdout.close()

    def wait_for(self, pattern: str | None) -> bool:
        """Reads the output until it has `pattern`. Returns false if it ends first."""
        assert self.child.stdout
        deadline = time.monotonic() + self.timeout
        while pattern is None or not re.search(pattern, self.output, re.MULTILINE):
            remaining = deadline - time.monotonic()
            if remaining < 0 or not select.select([self.child.stdout], [], [], remaining)[0]:
                raise Hang(self.output)
            chunk = os.read(self.child.stdout.fileno(), 1 << 16)
            if not chunk:
                return False
            self.output += chunk.decode(errors="replace")
        return True

    def finish(self) -> int:
        self.wait_for(None)
        return self.child.wait(self.timeout)

    def children(self) -> set[int]:
        pids: set[int] = set()
        if self.child.poll() is None:
            for thread in Path(f"/proc/{self.child.pid}/task").iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    pids.update(map(int, (thread / "children").read_text().split()))
        return pids

    def kill_role(self, role: str) -> None:
        joined = re.findall(rf"^{role}.* joined .*pid (\d+)", self.output, re.MULTILINE)
        kill_all(self.children().intersection(map(int, joined)))

    def kill(self) -> None:
        """Kills the command with its children, as the loss of its machine would."""
        children = self.children()
        self.child.kill()
        kill_all(children)
        self.child.wait()


def kill_all(pids: set[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Shell:
    def __init__(self, folder: Path, programs: Path, timeout: float) -> None:
        self.folder = folder
        self.timeout = timeout
        self.script: list[str] = []
        self.variables = os.environ | {
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "TINA_CACHE": str(folder / "cache"),
            "HF_HUB_OFFLINE": "1",
            "RAYON_NUM_THREADS": "1",
            "TOKIO_WORKER_THREADS": "1",
            "PYTHONDONTWRITEBYTECODE": "1",
        }

    def comment(self, text: str) -> None:
        self.script.append(f"#   {text}")

    def sh(self, line: str) -> None:
        self.script.append(line)
        subprocess.run(line, shell=True, cwd=self.folder, check=True)

    def write(self, name: str, lines: list[str]) -> None:
        self.sh(f"printf '%s\\n' {shlex.join(lines)} > {name}")

    def start(self, arguments: list[str], variables: dict[str, str] | None = None) -> Process:
        assignments = [f"{name}={value}" for name, value in (variables or {}).items()]
        self.script.append(shlex.join([*assignments, "tina", *arguments]))
        return Process(self, arguments, variables or {})

    def query(self, *arguments: str) -> str:
        """Returns the output of a command that the script doesn't need."""
        with Process(self, list(arguments), {}) as process:
            process.finish()
            return process.output
