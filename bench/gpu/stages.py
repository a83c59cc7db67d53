"""Runs the programs of a stage within its time limit, and stores their logs and its results."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from builds import PROGRAMS
from experiments import set_options
from kernel_notes import kernel_notes
from tables import Provenance, Result, Table, write

LIMIT_SECONDS = 300
DEVICE = "cuda:0"
STEP_LINE = re.compile(r"step +(\d+)/")

Command = Sequence[str | Path]


def environment(command: Command) -> dict[str, str]:
    variables = {"PYTHONUNBUFFERED": "1", "TINA_PYTHON": sys.executable}
    # With TINA_LOG, each line of Tina's logs names its module, which `kernel_notes` relies on.
    if Path(command[0]).name in PROGRAMS:
        variables["TINA_LOG"] = os.environ.get("TINA_LOG", "info") + ",tina_model::cuda=info"
    return os.environ | variables


class StageError(Exception):
    pass


@dataclass
class Setup:
    """What all stages share."""

    binaries: Path
    tests: Path
    real_model: Path
    shape: str
    # The workbench runs only these parts, or else all.
    parts: list[str]
    out: Path
    provenance: Provenance
    # Whether several stages start at the same time, which slows down each of them.
    is_overlapped: bool

    @property
    def is_tiny(self) -> bool:
        return self.shape == "tiny"

    @property
    def random_model(self) -> Path:
        return self.out / "work/models" / self.shape


class Stage:
    def __init__(self, name: str, setup: Setup) -> None:
        self.name = name
        self.setup = setup
        self.folder = setup.out / "work" / name
        self.logs = setup.out / "logs" / name
        self.seconds = 0.0
        self.is_expired = False
        self.results: dict[str, Table] = {}
        self.processes: list[subprocess.Popen[str]] = []

    @contextmanager
    def clock(self) -> Iterator[None]:
        """Counts the block's time towards the limit, at which the stage's programs are killed."""
        began = time.monotonic()
        timer = threading.Timer(LIMIT_SECONDS - self.seconds, self.expire)
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            self.seconds += time.monotonic() - began

    def expire(self) -> None:
        self.is_expired = True
        self.kill()

    def kill(self) -> None:
        """Kills the stage's programs, and the processes that they have started."""
        processes = self.processes
        self.processes = []
        for process in processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def finish(self) -> None:
        """Frees the GPU, and adds the logs of the training runs to the stage's."""
        self.kill()
        for logs in self.folder.glob("runs/*/logs"):
            shutil.copytree(logs, self.logs / logs.parent.name)

    def start(self, command: Command, variables: dict[str, str] | None = None) -> "subprocess.Popen[str]":
        """Starts a program, and ends whatever is left of the previous one."""
        self.kill()
        if self.is_expired:
            raise StageError("no time is left")

        with (self.logs / "output.log").open("a") as log:
            print("$", *command, file=log, flush=True)
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=environment(command) | (variables or {}),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                errors="replace",
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def lines(self, process: "subprocess.Popen[str]") -> Iterator[str]:
        """Yields and logs a program's output. If the program fails, so does the stage."""
        assert process.stdout
        with (self.logs / "output.log").open("a") as log:
            for line in process.stdout:
                print(line, end="", file=log, flush=True)
                yield line
        if status := process.wait():
            raise StageError(f"a program ended with status {status}")

    def output(self, command: Command) -> str:
        return "".join(self.lines(self.start(command)))

    def start_training(self, config: Path, name: str, settings: dict[str, object]) -> "subprocess.Popen[str]":
        settings = settings | {"run.name": name, "run.dir": self.folder / "runs"}
        settings |= {"cluster.listen": "127.0.0.1:0", "cluster.dashboard_port": 0}
        return self.start([self.setup.binaries / "tina", "up", config, "--device", DEVICE, *set_options(settings)])

    def report(self, run: str) -> dict[str, Any]:
        text = subprocess.check_output([self.setup.binaries / "tina", "run", "report", run, "--json"], cwd=self.folder)
        (self.logs / f"{run}.json").write_bytes(text)
        report: dict[str, Any] = json.loads(text)
        return report

    def save(self, table: Table, subject: str = "") -> None:
        """Stores a table, or replaces its earlier version. A stage with several tables names each one's subject."""
        name = "_".join(filter(None, [self.name, self.setup.shape, subject]))
        provenance = replace(self.setup.provenance, command=f"bench/gpu/run.py {self.name} --shape {self.setup.shape}")
        logs = [*self.logs.rglob("*.log"), *self.folder.glob("runs/*/logs/*.log")]
        table = replace(table, notes=[*table.notes, *kernel_notes(logs)])
        write(self.setup.out / "results" / f"{name}.json", Result(provenance, table))
        self.results[name] = table
