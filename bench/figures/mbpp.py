"""Trains examples/mbpp, and evaluates it on MBPP's test split, for docs/results.md."""

import subprocess
import sys
from typing import Any

from experiments import EXAMPLES, Experiment, percent
from tables import Table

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
    gain = "{:+.1f} ({:+.1f} to {:+.1f})".format(*(100 * report["changes"][0][key] for key in ("value", "low", "high")))
    row = ["SmolLM2-360M-Instruct", str(run["done"]), f"{run['seconds'] / 60:.0f}", before, after, gain]
    return Table(["Model", "Steps", "Minutes", "pass@1 before", "pass@1 after", "Gain (95 % interval)"], [row])
