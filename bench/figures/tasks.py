"""Trains on records, entities, sets of labels and free text with `tina init` and `tina up` alone."""

from dataclasses import dataclass

import baselines
from experiments import Experiment, metric_of
from sft_runs import Task, train_minutes
from tables import Cell, Table, count, figure, percent

SEED = 1


@dataclass
class Dataset:
    # The files are NAME_train.jsonl and NAME_test.jsonl.
    name: str
    description: str
    metrics: list[str]


RUNS = [
    Dataset("snips_records", "`record`: intent and slots of a request (SNIPS)", ["f1"]),
    Dataset("restaurant", "`entities`: eight types in restaurant queries (MIT Restaurant)", ["f1"]),
    Dataset("emotions", "`labels`: 28 emotions (GoEmotions)", ["micro_f1", "macro_f1"]),
    Dataset("e2e", "`text`: describing a restaurant (E2E)", ["chrf", "rouge_l"]),
]
DATASETS = ("emotions_dev.jsonl", *(f"{run.name}_{split}.jsonl" for run in RUNS for split in ("train", "test")))
HEAD = ["Task and dataset", "Steps", "Minutes", "Test examples", "Metric", "Before", "After", "Simple baseline"]


def rows(experiment: Experiment, dataset: Dataset) -> list[list[Cell]]:
    task = Task(dataset.name, dataset.description, f"{dataset.name}_train.jsonl", [SEED])
    minutes = train_minutes(experiment, task, experiment.data / task.train, SEED)
    run = f"{dataset.name}-{SEED}"
    report = experiment.report(run)
    options = ["--suite", str(experiment.data / f"{dataset.name}_test.jsonl")]
    suite = experiment.evaluate(run, ["latest"], options)["adapters"][0]["suites"][0]
    baseline = baselines.scores(experiment, dataset.name)
    run_cells: list[Cell] = [
        dataset.description,
        count(report["done"]),
        figure("{:.1f}", minutes),
        count(suite["problems"]),
    ]
    result: list[list[Cell]] = []
    for metric in dataset.metrics:
        before, after = percent(metric_of(report["evals"][0], metric)), percent(metric_of(suite, metric))
        result.append([*run_cells, f"`{metric}`", before, after, percent(baseline[metric])])
        # A dataset's further metrics don't repeat the cells that describe the run.
        run_cells = [""] * len(run_cells)
    return result


def measure(experiment: Experiment) -> Table:
    return Table(HEAD, [row for dataset in RUNS for row in rows(experiment, dataset)])
