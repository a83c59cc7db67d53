"""Trains examples/mbpp, and evaluates it on MBPP's test split."""

import subprocess
import sys
from typing import Any

from experiments import EXAMPLES, Experiment, reported_gain
from tables import Cell, Table, count, percent

DATASET = "mbpp.jsonl"
RUN = "mbpp"


def train(experiment: Experiment) -> dict[str, Any]:
    folder = experiment.folder
    script = EXAMPLES / "mbpp/make_data.py"
    subprocess.run([sys.executable, script, experiment.data / DATASET, "--out", folder], check=True)
    files: dict[str, object] = {
        "data.source": folder / "train.jsonl",
        "data.held_out_source": folder / "validation.jsonl",
    }
    return experiment.train("mbpp/train.toml", RUN, files)


def measure(experiment: Experiment) -> Table:
    run = train(experiment)
    report = experiment.evaluate(RUN, ["base", "latest"], ["--suite", str(experiment.folder / "test.jsonl")])
    before, after = (percent(adapter["suites"][0]["pass_at_1"]["value"]) for adapter in report["adapters"])
    gain = reported_gain(report["changes"][0])
    row: list[Cell] = ["SmolLM2-360M-Instruct", count(run["done"]), count(run["seconds"] / 60), before, after, gain]
    return Table(["Model", "Steps", "Minutes", "pass@1 before", "pass@1 after", "Gain (95 % interval)"], [row])
