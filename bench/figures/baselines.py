"""Runs the baselines of bench/peers/simple_baselines.py, for docs/results.md."""

import json
import subprocess

from experiments import ROOT, Experiment, percent
from tables import Table

INTENT_DATASETS = ("intents150.csv", "intents150_test.csv")


def scores(experiment: Experiment, name: str) -> dict[str, float]:
    command = [experiment.python, ROOT / "bench/peers/simple_baselines.py", experiment.data, name]
    result: dict[str, float] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return result


def measure_linear_classifier(experiment: Experiment) -> Table:
    result = scores(experiment, "intents")
    row = ["CLINC150", f"{result['training_seconds']:.0f}", percent(result["accuracy"])]
    return Table(["Dataset", "Training (s)", "Test accuracy (%)"], [row])
