"""Measures the quickstart with its own optimizer and with those for SFT, for docs/results.md."""

import statistics

from experiments import Experiment, percent
from tables import Table

CONFIG = "../deploy/quickstart.toml"
SEEDS = [1, 2, 3]
OPTIMIZERS: dict[str, dict[str, object]] = {
    "AdamW, betas 0.9 and 0.999 (default)": {},
    "AdamW, betas 0.7 and 0.95": {"learner.beta1": 0.7, "learner.beta2": 0.95},
    "Muon": {"learner.optimizer": "muon"},
}


def measure(experiment: Experiment) -> Table:
    rows = []
    for number, (description, settings) in enumerate(OPTIMIZERS.items()):
        reports = [experiment.train(CONFIG, f"{number}-{seed}", settings | {"run.seed": seed}) for seed in SEEDS]
        seconds = statistics.fmean(sum(step["seconds_total"] for step in report["steps"]) for report in reports)
        after = [report["evals"][-1]["accuracy"] for report in reports]
        by_seed = ", ".join(map(percent, after))
        rows.append([description, f"{seconds:.0f}", percent(statistics.fmean(after)), by_seed])
    return Table(["Optimiser", "Training (s)", "After (%)", "By seed (%)"], rows)
