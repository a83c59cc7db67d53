"""Measures the quickstart with several seeds, and with the optimizers for SFT."""

from statistics import fmean
from typing import Any

from experiments import Experiment
from tables import Cell, Table, count, percent, percents

CONFIG = "../deploy/quickstart.toml"
SEEDS = [1, 2, 3]
# The README shows the run with the config's own seed.
README_SEED = 42
OPTIMIZERS: dict[str, dict[str, object]] = {
    "AdamW, betas 0.9 and 0.999 (default)": {},
    "AdamW, betas 0.7 and 0.95": {"learner.beta1": 0.7, "learner.beta2": 0.95},
    "Muon": {"learner.optimizer": "muon"},
}


def training_seconds(report: dict[str, Any]) -> float:
    return float(sum(step["seconds_total"] for step in report["steps"]))


def measure(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    before, after, seconds = [], [], []
    for seed in [README_SEED, *SEEDS]:
        before.append(experiment.evaluate_baseline(CONFIG, f"base-{seed}", {"run.seed": seed})["accuracy"])
        report = experiment.train(CONFIG, f"seed-{seed}", {"run.seed": seed, "eval.before": "false"})
        after.append(report["evals"][-1]["accuracy"])
        seconds.append(training_seconds(report))
        label = f"{seed}, as in the README" if seed == README_SEED else str(seed)
        rows.append([label, percent(before[-1]), percent(after[-1]), count(seconds[-1])])

    rows.append(["mean", percent(fmean(before)), percent(fmean(after)), count(fmean(seconds))])
    return Table(["Seed", "Before (%)", "After (%)", "Training (s)"], rows)


def measure_optimizers(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for number, (description, settings) in enumerate(OPTIMIZERS.items()):
        reports = [experiment.train(CONFIG, f"{number}-{seed}", settings | {"run.seed": seed}) for seed in SEEDS]
        seconds = fmean(map(training_seconds, reports))
        after = [report["evals"][-1]["accuracy"] for report in reports]
        rows.append([description, count(seconds), percent(fmean(after)), percents(after)])
    return Table(["Optimiser", "Training (s)", "After (%)", "By seed (%)"], rows)
