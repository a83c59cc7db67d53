"""Compares SFT with and without gradient filtering on CLINC150."""

import statistics
from typing import Any

from experiments import Experiment
from recipe import KEY_DEFAULTS, RECIPE
from tables import Cell, Figure, Table, figure, percents

DATASET = "intents150.csv"
TOLERANCES = [0.0, 0.002]
VALIDATION: dict[str, object] = {"data.held_out": 400, "eval.examples": 400, "eval.every": 0, "eval.patience": 0}
SHORT_RUN = RECIPE | {"run.steps": 60, "sft.steps": 60, "algorithm.prompts_per_step": 16}


def mean_seconds(reports: list[dict[str, Any]], key: str) -> Figure:
    return figure("{:.2f}", statistics.fmean(step["learner"][key] for report in reports for step in report["steps"]))


def compare(experiment: Experiment, name: str, recipe: dict[str, object], seeds: list[int]) -> list[list[Cell]]:
    """Trains with each tolerance in turn, so that changing load affects all of them alike."""
    config = str(experiment.folder / "clinc.toml")
    reports: dict[float, list[dict[str, Any]]] = {tolerance: [] for tolerance in TOLERANCES}
    for seed in seeds:
        for number, tolerance in enumerate(TOLERANCES):
            settings = VALIDATION | recipe | {"run.seed": seed, "sft.gradient_filter": tolerance}
            reports[tolerance].append(experiment.train(config, f"{name}-{seed}-{number}", settings))
    rows: list[list[Cell]] = []
    for tolerance, runs in reports.items():
        seconds = [mean_seconds(runs, key) for key in ("seconds_forward", "seconds_backward", "seconds_total")]
        accuracies = percents(run["evals"][-1]["accuracy"] for run in runs)
        rows.append([f"{name}, {runs[0]['done']} steps", figure("{:g}", tolerance), *seconds, accuracies])
    return rows


def measure(experiment: Experiment) -> Table:
    experiment.init(experiment.data / DATASET, "clinc.toml")
    rows = compare(experiment, "short", SHORT_RUN, [1, 2, 3]) + compare(experiment, "default", KEY_DEFAULTS, [1])
    return Table(["Run", "Filter", "Forward (s)", "Backward (s)", "Step (s)", "Accuracy by seed (%)"], rows)
