"""Tabulates the nightly check that compares Tina's updates with TRL's. It installs TRL itself."""

from experiments import Experiment, output_of_check


def measure(_: Experiment) -> str:
    output = output_of_check([".ci/nightly", "trl_replay"])
    return "\n".join(line for line in output.splitlines() if line.startswith("|"))
