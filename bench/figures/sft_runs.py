"""Trains with `tina init` and `tina up` on public datasets."""

import json
import statistics
from dataclasses import dataclass
from pathlib import Path

from experiments import Experiment, set_options
from tables import Cell, Table, count, figure, percent, percents


@dataclass
class Task:
    name: str
    description: str
    train: str
    seeds: list[int]
    # Without a test file, every fifth row of the training file is set aside.
    test: str | None = None
    tools: str | None = None


TASKS = [
    Task("spam", "spam detection (SMS Spam Collection)", "sms_spam.tsv", [2]),
    Task("clinc", "150 intents (CLINC150)", "intents150.csv", [2, 3, 4], "intents150_test.csv"),
    Task("snips", "tool calls (SNIPS)", "assistant_train.jsonl", [2], "assistant_test.jsonl", "assistant_tools.json"),
]
RECEIPTS = Task("receipts", "the total of a scanned receipt (SROIE)", "receipts.jsonl", [2])
BANKING_INTENTS = {
    b"balance",
    b"bill_balance",
    b"bill_due",
    b"freeze_account",
    b"interest_rate",
    b"pay_bill",
    b"transactions",
    b"transfer",
}
HEAD = ["Task", "Steps", "Minutes", "Before (%)", "After (%)", "By seed (%)", "Test examples"]
DATASETS = tuple(file for task in TASKS for file in (task.train, task.test, task.tools) if file)


def lines(path: Path) -> list[bytes]:
    return [line + b"\n" for line in path.read_bytes().splitlines()]


def split(experiment: Experiment, task: Task) -> tuple[Path, list[Path]]:
    """Returns the training file, and a test file for each seed. No test example is used twice."""
    train = experiment.data / task.train
    if task.test:
        test = lines(experiment.data / task.test)
    else:
        rows = list(dict.fromkeys(lines(train)))
        test = rows[::5]
        del rows[::5]
        train = experiment.folder / task.train
        train.write_bytes(b"".join(rows))
    header = test.pop(0) if train.suffix == ".csv" else b""
    parts = [experiment.folder / f"{task.name}-test-{seed}{train.suffix}" for seed in task.seeds]
    for number, part in enumerate(parts):
        part.write_bytes(header + b"".join(test[number :: len(parts)]))
    return train, parts


def train_minutes(experiment: Experiment, task: Task, train: Path, seed: int) -> float:
    """Returns the wall time of both commands. An interrupted run starts again, so that all of it is timed."""
    name = f"{task.name}-{seed}"
    record = experiment.folder / f"{name}.minutes"
    if not record.exists():
        init = experiment.init(train, f"{name}.toml", task.tools)
        settings: dict[str, object] = {"run.name": name, "run.seed": seed}
        up = experiment.timed("up", f"{name}.toml", "--overwrite", *set_options(settings))
        record.write_text(json.dumps((init.seconds + up.seconds) / 60))
    return float(record.read_text())


def row(experiment: Experiment, task: Task) -> list[Cell]:
    train, tests = split(experiment, task)
    minutes, reports, suites = [], [], []
    for seed, test in zip(task.seeds, tests, strict=True):
        name = f"{task.name}-{seed}"
        minutes.append(train_minutes(experiment, task, train, seed))
        reports.append(experiment.report(name))
        options = ["--suite", str(test), "--prompt", "config", "--temperature", "0"]
        suites.append(experiment.evaluate(name, ["latest"], options)["adapters"][0]["suites"][0])
    accuracies = [suite["pass_at_1"]["value"] for suite in suites]
    return [
        task.description,
        count(statistics.fmean(report["done"] for report in reports)),
        figure("{:.1f}", statistics.fmean(minutes)),
        percent(statistics.fmean(report["evals"][0]["accuracy"] for report in reports)),
        percent(statistics.fmean(accuracies)),
        percents(accuracies),
        count(sum(suite["problems"] for suite in suites)),
    ]


def measure(experiment: Experiment) -> Table:
    return Table(HEAD, [row(experiment, task) for task in TASKS])


def banking_rows(experiment: Experiment, file: str) -> str:
    """Copies the rows of CLINC150 that have one of the banking intents, and returns the path of the copy."""
    header, *rows = lines(experiment.data / file)
    copy = experiment.folder / f"banking-{file}"
    copy.write_bytes(header + b"".join(row for row in rows if row.rpartition(b",")[2].strip() in BANKING_INTENTS))
    return str(copy)


def measure_small_datasets(experiment: Experiment) -> Table:
    train, test = banking_rows(experiment, "intents150.csv"), banking_rows(experiment, "intents150_test.csv")
    banking = Task("banking", "eight banking intents of CLINC150", train, [2, 3, 4], test)
    return Table(HEAD, [row(experiment, banking), row(experiment, RECEIPTS)])
