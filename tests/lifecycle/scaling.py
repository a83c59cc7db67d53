"""An operator scales a run and drains its workers. Each order must take effect, unless the run ends first."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from shell import Shell

# A short run often ends before a new worker is ready, unless it is paused.
SCALING_EVENTS = {
    "scale-up scale-down": 1,
    "scale-up drain": 0.5,
    "pause scale-up resume scale-down": 1,
    "pause scale-up resume drain": 1,
    "pause scale-up resume drain kill-learner": 0.3,
    "pause scale-up drain resume terminate": 0.3,
    "pause scale-up resume kill": 0.3,
    "pause drain scale-down resume": 0.5,
    "pause drain stop": 0.3,
}
SCALING_ORDERS = ("scale-up", "scale-down", "drain")
GONE = ("left", "lost", "standby")


@dataclass
class Scaling:
    most_workers: int = 2
    drained: str = "worker-0"
    violations: list[str] = field(default_factory=list)


def draw_scaling(rng: Random, orders: list[str]) -> Scaling:
    if "scale-up" not in orders:
        return Scaling()
    return Scaling(most_workers=rng.randint(2, 3), drained=f"worker-{rng.randint(0, 1)}")


def change_workers(order: str, scaling: Scaling, shell: Shell, folder: str) -> None:
    count = scaling.most_workers if order == "scale-up" else 1
    if order == "drain":
        output = shell.query("control", "drain", folder, "--worker", scaling.drained)
    else:
        output = shell.query("control", "scale", folder, "--device", ",".join(["cpu"] * count))

    status = live_status(shell, folder)
    if status is None:
        return
    if "error: " in output:
        scaling.violations.append(f"{order} fails: {output}")
        return

    working = list(working_ids(status))
    if order == "drain" and scaling.drained in working:
        scaling.violations.append(f"a drained worker still works: {status['workers']}")
    if order != "drain" and len(working) != count:
        scaling.violations.append(f"the number of workers differs: {working} instead of {count}")


def live_status(shell: Shell, folder: str) -> dict[str, Any] | None:
    """Returns nothing if the run is ending or has ended."""
    output = shell.query("status", folder, "--json")
    if not output.startswith("{"):
        return None
    status: dict[str, Any] = json.loads(output)
    is_ending = status["end"] or status["phase"] == "stopping" or "saved state" in status["message"]
    return None if is_ending else status


def working_ids(status: dict[str, Any]) -> Iterator[str]:
    for worker in status["workers"]:
        if not worker["state"].startswith(GONE):
            yield worker["worker_id"]
