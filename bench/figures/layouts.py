"""Simulates the layouts of one and two GPUs in virtual time, and compares the forecast, for docs/performance.md."""

import re
import statistics

from experiments import Experiment, output_of_check
from tables import Table

PLACEMENTS = {
    "OneGpu": "one GPU",
    "Workers": "a worker on each of two",
    "WorkersAndRanks": "a worker and a learner rank on each",
    "SeparateLearner": "a worker on one, the learner on the other",
}
MAX_ERROR = 0.15


def step_table(output: str) -> Table:
    cells: dict[str, list[str]] = {name: [] for name in PLACEMENTS}
    seconds: dict[str, dict[str, float]] = {name: {} for name in PLACEMENTS}
    steps = re.findall(r"step (\w+) (\d+) (\S+) (\S+)", output)
    percent = float(re.findall(r"step OneGpu 0 (\S+)", output)[0]) / 100
    for placement, staleness, simulated, forecast in steps:
        cells[placement].append(f"{float(simulated) / percent:.0f} ({float(forecast) / percent:.0f})")
        seconds[placement][staleness] = float(simulated)

    evaluations: dict[str, list[str]] = {name: [] for name in PLACEMENTS}
    evaluated = re.findall(r"evaluation (\w+) (\d+) (\S+)", output)
    for placement, _, cost in evaluated:
        evaluations[placement].append(f"{float(cost) / percent:.0f}")
    # Evaluations are simulated without staleness, and then with the recommended one.
    pipelined = evaluated[-1][1]

    one, two = seconds["OneGpu"], seconds["WorkersAndRanks"]
    head = ["Step time in %, simulated (and forecast)", "Synchronous", *(f"Staleness {n}" for n in list(one)[1:])]
    head.append(f"An evaluation: synchronous / staleness {pipelined}")
    rows = [[title, *cells[name], " / ".join(evaluations[name])] for name, title in PLACEMENTS.items()]
    speedups = (
        f"With staleness {pipelined}, one GPU makes {one['0'] / one[pipelined]:.2f} times the steps per hour of one "
        f"synchronous GPU, and two with a rank on each make {one['0'] / two[pipelined]:.2f} times.\n"
        f"The second GPU's own share is a factor of {one[pipelined] / two[pipelined]:.2f}, "
        f"and of {one['0'] / two['0']:.2f} in synchronous training."
    )
    return Table(head, rows, [speedups, accuracy(output)])


def accuracy(output: str) -> str:
    lines = re.findall(r"errors [^:\n]+:(.+)", output)
    grid = [abs(float(error)) for line in lines for error in line.split()]
    random = [abs(float(error)) for error in re.findall(r"random ([+-]\S+)", output)]
    close = sum(error <= MAX_ERROR for error in random)
    return (
        f"On the grid of {len(grid)} cases, "
        f"the forecast differs from the simulation by {100 * max(grid):.0f} % at most.\n"
        f"Of {len(random)} random cases that it wasn't fitted to, {close} are within {100 * MAX_ERROR:.0f} %; "
        f"the median error is {100 * statistics.median(random):.0f} %, and the largest {100 * max(random):.0f} %."
    )


def measure(_: Experiment) -> Table:
    tests = ["layout_simulation::tests::print", "--", "--ignored", "--nocapture"]
    output = output_of_check(["cargo", "test", "-p", "tina-scheduler", "--lib", *tests])
    return step_table(output)
