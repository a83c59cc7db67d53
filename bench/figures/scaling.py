"""Measures clusters of unequal workers."""

import hashlib
import json
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from experiments import ROOT, Experiment, set_options
from tables import Cell, Table, figure

ROUNDS = 3
STEPS = 4
FREEZE_STEP = 2
# A slow worker is suspended for a part of each such period, which is shorter than a forward pass.
PERIOD_SECONDS = 0.02
POLL_SECONDS = 0.05
STARTUP_SECONDS = 120
NO_EVALUATION: dict[str, object] = {"eval.before": "false", "eval.after": "false"}


@dataclass
class Cluster:
    """A run of the quickstart whose roles are started separately, so that each can have its own cores."""

    # Worker n runs on core n at this fraction of its speed.
    speeds: list[float]
    freezes: bool = False


def start(stack: ExitStack, experiment: Experiment, arguments: list[str], core: int | None) -> subprocess.Popen[bytes]:
    command = [str(experiment.tina), *arguments]
    if core is not None:
        command = ["taskset", "-c", str(sorted(os.sched_getaffinity(0))[core]), *command]
    log = stack.enter_context((experiment.folder / "roles.log").open("a"))
    process = subprocess.Popen(command, cwd=experiment.folder, stdout=log, stderr=log)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def keep_awake(stack: ExitStack, process: subprocess.Popen[bytes]) -> None:
    """Occupies a process's core whenever nothing else wants it.

    A virtual core that has been idle runs the worker about a fifth slower, so a worker that is suspended
    for half of the time would otherwise have only 0.4 of its speed.
    """
    spinner = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    stack.callback(spinner.wait)
    stack.callback(spinner.kill)
    os.sched_setaffinity(spinner.pid, os.sched_getaffinity(process.pid))
    os.sched_setscheduler(spinner.pid, os.SCHED_IDLE, os.sched_param(0))


def throttle(process: subprocess.Popen[bytes], speed: float) -> None:
    """Lets a process run for the fraction `speed` of the time, until it exits."""
    # This thread's own time must not be taken from the other worker's core.
    os.sched_setaffinity(0, os.sched_getaffinity(process.pid))
    running, began = 0.0, time.monotonic()
    while process.poll() is None:
        resumed = time.monotonic()
        process.send_signal(signal.SIGCONT)
        time.sleep(speed * PERIOD_SECONDS)
        process.send_signal(signal.SIGSTOP)
        running += time.monotonic() - resumed
        # Sleeps overshoot, so the pause follows the time that the process has really had.
        time.sleep(max(0.0, began + running / speed - time.monotonic()))


def wait_for(experiment: Experiment, name: str, is_wanted: Callable[[dict[str, Any]], bool]) -> None:
    command = [str(experiment.tina), "status", f"runs/{name}", "--json"]
    deadline = time.monotonic() + STARTUP_SECONDS
    while time.monotonic() < deadline:
        done = subprocess.run(command, cwd=experiment.folder, capture_output=True, check=False)
        if done.returncode == 0 and is_wanted(json.loads(done.stdout)):
            return
        time.sleep(POLL_SECONDS)
    raise subprocess.CalledProcessError(1, command)


def wait_for_step(experiment: Experiment, name: str, step: int) -> None:
    """Reads the coordinator's log, because repeated `tina status` processes would slow the workers down."""
    log = experiment.folder / "runs" / name / "logs/coordinator.log"
    deadline = time.monotonic() + STARTUP_SECONDS
    while f" step {step}: " not in log.read_text("utf-8"):
        if time.monotonic() > deadline:
            raise subprocess.CalledProcessError(1, f"waiting for step {step} in {log}")
        time.sleep(POLL_SECONDS)


def run(experiment: Experiment, name: str, cluster: Cluster) -> dict[str, Any]:
    """Trains the quickstart on a cluster, unless it has been, and returns the run's report."""
    if (experiment.folder / "runs" / name).exists() and experiment.report(name)["state"] == "finished":
        return experiment.report(name)
    options = set_options({"run.name": name, "cluster.listen": "127.0.0.1:0", "run.steps": STEPS, **NO_EVALUATION})
    config = str(ROOT / "deploy/quickstart.toml")
    place = ["--run", f"runs/{name}"]
    with ExitStack() as stack:
        coordinator = start(stack, experiment, ["coordinator", config, "--overwrite", *options], None)
        wait_for(experiment, name, lambda status: status.get("phase") == "starting")
        workers = [
            start(stack, experiment, ["rollout-worker", *place, "--id", f"w{core}"], core)
            for core in range(len(cluster.speeds))
        ]
        count = len(workers)
        wait_for(experiment, name, lambda status: [one["state"] for one in status["workers"]] == ["syncing"] * count)
        for worker, speed in zip(workers, cluster.speeds, strict=True):
            if speed < 1:
                keep_awake(stack, worker)
                threading.Thread(target=throttle, args=(worker, speed), daemon=True).start()
        start(stack, experiment, ["learner", *place], None)
        if cluster.freezes:
            wait_for_step(experiment, name, FREEZE_STEP - 1)
            wait_for(experiment, name, lambda status: status["workers"][-1]["slots_used"])
            workers[-1].send_signal(signal.SIGSTOP)
        if coordinator.wait():
            raise subprocess.CalledProcessError(coordinator.returncode, coordinator.args)
    return experiment.report(name)


def outside_training(report: dict[str, Any]) -> list[float]:
    return [step["seconds_total"] - step["seconds_learn"] for step in report["steps"]]


def adapter_digest(experiment: Experiment, name: str) -> str:
    return hashlib.sha256((Path(experiment.adapter(name)) / "adapter_model.safetensors").read_bytes()).hexdigest()


def compare(experiment: Experiment, clusters: dict[str, Cluster]) -> list[list[Cell]]:
    """Returns a row for each cluster, which compares it with the first."""
    seconds: dict[str, list[list[float]]] = {title: [] for title in clusters}
    digests: dict[str, set[str]] = {title: set() for title in clusters}
    # Each round runs every cluster once, so that a change in the machine's load affects all alike.
    for round_number in range(ROUNDS):
        for number, (title, cluster) in enumerate(clusters.items()):
            name = f"cluster-{number}-{round_number}"
            seconds[title].append(outside_training(run(experiment, name, cluster)))
            digests[title].add(adapter_digest(experiment, name))
    first = next(iter(clusters))
    rows: list[list[Cell]] = []
    for title, rounds in seconds.items():
        pairs = list(zip(rounds, seconds[first], strict=True))
        ratios = [sum(own) / sum(alone) for own, alone in pairs]
        delays = [max(step - other for step, other in zip(own, alone, strict=True)) for own, alone in pairs]
        rows.append(
            [
                title,
                figure("{:.1f}", statistics.median(map(sum, rounds))),
                figure("{:.2f} ({:.2f} to {:.2f})", statistics.median(ratios), min(ratios), max(ratios)),
                figure("{:.1f}", max(0.0, statistics.median(delays))),
                "yes" if len(digests[title] | digests[first]) == 1 else "no",
            ]
        )
    return rows


def measure_workers(experiment: Experiment) -> Table:
    clusters = {
        "One worker": Cluster([1]),
        "Two equal workers": Cluster([1, 1]),
        "The second is a tenth as fast": Cluster([1, 0.1]),
        f"The second freezes in step {FREEZE_STEP}": Cluster([1, 1], freezes=True),
    }
    head = ["Cluster", "Outside training (s)", "Ratio", "Longest delay (s)", "Same adapter"]
    return Table(head, compare(experiment, clusters))
