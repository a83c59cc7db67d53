"""Trains examples/word_problems.toml as it is, for docs/results.md."""

from experiments import Experiment, percent, table

DATASET = "asdiv.jsonl"


def accuracy(evaluation: dict[str, float]) -> str:
    low, high = percent(evaluation["accuracy_low"]), percent(evaluation["accuracy_high"])
    return f"{percent(evaluation['accuracy'])} ({low} to {high})"


def measure(experiment: Experiment) -> str:
    report = experiment.train("word_problems.toml", "example", {"data.source": experiment.data / DATASET})
    minutes = sum(step["seconds_total"] for step in report["steps"]) / 60
    before, after = report["evals"][0], report["evals"][-1]
    row = ["ASDiv", str(report["done"]), f"{minutes:.1f}", accuracy(before), accuracy(after)]
    return table(["Dataset", "Steps", "Minutes", "Before (%)", "After (%)"], [row])
