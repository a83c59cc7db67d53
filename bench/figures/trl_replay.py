"""Tabulates the check that compares Tina's updates with TRL's."""

from experiments import Experiment, output_of_check
from tables import Cell, Table, figure


def parse(output: str) -> Table:
    head, *lines = [line.strip("| ").split(" | ") for line in output.splitlines() if line.startswith("| ")]
    rows: list[list[Cell]] = [[name, *(figure("{:.0e}", float(error)) for error in errors)] for name, *errors in lines]
    return Table(head, rows)


def measure(experiment: Experiment) -> Table:
    return parse(output_of_check([str(experiment.python), "tests/trl_replay/replay.py", str(experiment.tina)]))
