"""Runs the baselines of bench/peers/simple_baselines.py."""

import json
import subprocess

from experiments import ROOT, Experiment
from tables import Cell, Table, count, percent

INTENT_DATASETS = ("intents150.csv", "intents150_test.csv")


def scores(experiment: Experiment, name: str) -> dict[str, float]:
    command = [experiment.python, ROOT / "bench/peers/simple_baselines.py", experiment.data, name]
    result: dict[str, float] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return result


def measure_linear_classifier(experiment: Experiment) -> Table:
    result = scores(experiment, "intents")
    row: list[Cell] = ["CLINC150", count(result["training_seconds"]), percent(result["accuracy"])]
    return Table(["Dataset", "Training (s)", "Test accuracy (%)"], [row])
