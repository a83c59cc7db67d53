"""Simulates the layouts of one and two GPUs in virtual time, and compares the forecast."""

import re
import statistics

from experiments import Experiment, output_of_check
from tables import Cell, Figure, Table, count, figure, joined

PLACEMENTS = {
    "OneGpu": "one GPU",
    "Workers": "a worker on each of two",
    "WorkersAndRanks": "a worker and a learner rank on each",
    "SeparateLearner": "a worker on one, the learner on the other",
}
MAX_ERROR = 0.15


def step_table(output: str) -> Table:
    cells: dict[str, list[Figure]] = {name: [] for name in PLACEMENTS}
    seconds: dict[str, dict[str, float]] = {name: {} for name in PLACEMENTS}
    steps = re.findall(r"step (\w+) (\d+) (\S+) (\S+)", output)
    # Times are in percent of a synchronous step on one GPU.
    unit = float(re.findall(r"step OneGpu 0 (\S+)", output)[0]) / 100
    for placement, staleness, simulated, forecast in steps:
        cells[placement].append(figure("{:.0f} ({:.0f})", float(simulated) / unit, float(forecast) / unit))
        seconds[placement][staleness] = float(simulated)

    evaluations: dict[str, list[Figure]] = {name: [] for name in PLACEMENTS}
    evaluated = re.findall(r"evaluation (\w+) (\d+) (\S+)", output)
    for placement, _, cost in evaluated:
        evaluations[placement].append(count(float(cost) / unit))
    # Evaluations are simulated without staleness, and then with the recommended one.
    pipelined = evaluated[-1][1]

    one, two = seconds["OneGpu"], seconds["WorkersAndRanks"]
    head = ["Step time in %, simulated (and forecast)", "Synchronous", *(f"Staleness {n}" for n in list(one)[1:])]
    head.append(f"An evaluation: synchronous / staleness {pipelined}")
    rows: list[list[Cell]] = []
    for name, title in PLACEMENTS.items():
        rows.append([title, *cells[name], joined(evaluations[name], " / ")])

    speedups = figure(
        "With staleness {}, one GPU makes {:.2f} times the steps per hour of one synchronous GPU, "
        "and two with a rank on each make {:.2f} times.\n"
        "The second GPU's own share is a factor of {:.2f}, and of {:.2f} in synchronous training.",
        int(pipelined),
        one["0"] / one[pipelined],
        one["0"] / two[pipelined],
        one[pipelined] / two[pipelined],
        one["0"] / two["0"],
    )
    return Table(head, rows, [speedups, accuracy(output)])


def accuracy(output: str) -> Figure:
    lines = re.findall(r"errors [^:\n]+:(.+)", output)
    grid = [abs(float(error)) for line in lines for error in line.split()]
    random = [abs(float(error)) for error in re.findall(r"random ([+-]\S+)", output)]
    close = sum(error <= MAX_ERROR for error in random)
    return figure(
        "On the grid of {} cases, the forecast differs from the simulation by {:.0f} % at most.\n"
        "Of {} random cases that it wasn't fitted to, {} are within {:.0f} %; "
        "the median error is {:.0f} %, and the largest {:.0f} %.",
        len(grid),
        100 * max(grid),
        len(random),
        close,
        100 * MAX_ERROR,
        100 * statistics.median(random),
        100 * max(random),
    )


def measure(_: Experiment) -> Table:
    tests = ["layout_simulation::tests::print", "--", "--ignored", "--nocapture"]
    output = output_of_check(["cargo", "test", "-p", "tina-scheduler", "--lib", *tests])
    return step_table(output)
