"""Trains the learning benchmark's letters with exploration, for as many completions as its Countdown gets."""

from dataclasses import replace
from statistics import fmean

import learning
from experiments import Experiment
from learning_tasks import LETTERS, LETTERS_DATA, LETTERS_START
from tables import Cell, Table, figure, percent

TASK = replace(LETTERS, steps=120)


def accuracy_on_whole_test_set(experiment: Experiment, run: str) -> float:
    suite = experiment.folder / LETTERS_DATA / "test.jsonl"
    report = experiment.evaluate(run, ["latest"], ["--suite", str(suite), "--prompt", "config", "--temperature", "0"])
    return float(report["adapters"][0]["suites"][0]["pass_at_1"]["value"])


def cells(accuracies: list[float], before: list[float]) -> list[Cell]:
    pairs = zip(accuracies, before, strict=True)
    return [figure("{:.1f} ({:+.1f})", 100 * after, 100 * (after - start)) for after, start in pairs]


def measure(experiment: Experiment) -> Table:
    before = [learning.accuracy_before(experiment, TASK), accuracy_on_whole_test_set(experiment, LETTERS_START)]
    rows: list[list[Cell]] = [["after SFT", *map(percent, before)]]

    by_seed = []
    for seed in TASK.seeds:
        run = learning.train(experiment, TASK, "exploration", seed)
        by_seed.append([run.accuracy, accuracy_on_whole_test_set(experiment, run.name)])
        rows.append([f"exploration, seed {seed}", *cells(by_seed[-1], before)])

    rows.append(["mean", *cells([fmean(column) for column in zip(*by_seed, strict=True)], before)])
    return Table(["Adapter", "The benchmark's 200 test problems", "All 1,000 test problems"], rows)
