"""Tabulates the nightly check that compares Tina's updates with TRL's. It installs TRL itself."""

from experiments import Experiment, output_of_check
from tables import Table


def measure(_: Experiment) -> Table:
    output = output_of_check([".ci/nightly", "trl_replay"])
    lines = [line.strip("| ").split(" | ") for line in output.splitlines() if line.startswith("| ")]
    return Table(lines[0], lines[1:])
