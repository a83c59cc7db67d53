"""Compares ways to explore in RL after a short SFT, with the configs that `tina init --method sft+grpo` writes."""

import csv
import json
import random
import statistics
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import learning
from experiments import EXAMPLES, Experiment, metric_of, read_jsonl
from tables import Cell, Table, figure, percent_range

SEEDS = [1, 2, 3]
RL_STEPS = 30
RL_ROWS = 400
VALIDATION_ROWS = 150
GEOQUERY = "text2sql-data"
DATASETS = (GEOQUERY, "intents150.csv", "emotions_train.jsonl")

PLAIN = learning.PLAIN | {"sampling.temperature": 0.7}
EXPLORATION = learning.EXPLORATION | {"sampling.temperature": 1.0}
SETTINGS = {
    "Plain GRPO": PLAIN,
    "Temperature 1.0": PLAIN | {"sampling.temperature": 1.0},
    "Dynamic sampling": PLAIN | {"algorithm.max_resamples": 2},
    "Exploration": EXPLORATION,
    "Exploration at 1.4, with three times the rate": EXPLORATION | {"sampling.temperature": 1.4, "learner.lr": 1.5e-4},
}

Rows = list[dict[str, Any]]


@dataclass(frozen=True)
class Task:
    """SFT gets the first `sft_rows` rows, and the last ones are for validation. No test row is among them."""

    name: str
    label: str
    rows: Callable[[Experiment], Rows]
    sft_rows: int
    init_options: tuple[str, ...] = ()
    metric: str = "accuracy"


def read_csv(path: Path) -> Rows:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def sample(rows: Rows, sft_rows: int) -> Rows:
    return random.Random(1).sample(rows, sft_rows + RL_ROWS + VALIDATION_ROWS)


def geoquery_rows(experiment: Experiment) -> Rows:
    folder = experiment.folder / "geoquery-data"
    script = EXAMPLES / "geoquery/make_data.py"
    subprocess.run([sys.executable, script, experiment.data / GEOQUERY, "--out", folder], check=True)
    rows = [row for row in read_csv(folder / "geo.csv") if row["split"] != "test"]
    random.Random(1).shuffle(rows)
    return sorted(rows, key=lambda row: not row["sql"])


def intent_rows(experiment: Experiment) -> Rows:
    rows = read_csv(experiment.data / "intents150.csv")
    intents = sorted({row["intent"] for row in rows})[::5]
    return sample([row for row in rows if row["intent"] in intents], 96)


def emotion_rows(experiment: Experiment) -> Rows:
    return sample(read_jsonl(experiment.data / "emotions_train.jsonl"), 96)


TASKS = [
    Task("geoquery", "GeoQuery", geoquery_rows, 48, ("--reward", str(EXAMPLES / "geoquery/reward.py"))),
    Task("intents", "CLINC150, 30 intents", intent_rows, 96),
    Task("emotions", "GoEmotions, micro F1", emotion_rows, 96, metric="micro_f1"),
]


def write_config(experiment: Experiment, task: Task) -> Path:
    rows = task.rows(experiment)
    lines = []
    for number, row in enumerate(rows):
        split = "train" if number < len(rows) - VALIDATION_ROWS else "dev"
        lines.append(json.dumps(row | {"split": split, "id": number}) + "\n")
    dataset, config = experiment.folder / f"{task.name}.jsonl", experiment.folder / f"{task.name}.toml"
    dataset.write_text("".join(lines), "utf-8")
    options = ["--method", "sft+grpo", *task.init_options]
    experiment.timed("init", str(dataset), *options, "--out", str(config), "--overwrite")
    return config


def rows_of(experiment: Experiment, task: Task) -> list[list[Cell]]:
    config = str(write_config(experiment, task))
    # These are three epochs, as `tina init` chooses for so few rows.
    sft_steps = 3 * task.sft_rows // 8
    shared: dict[str, object] = {"sft.steps": sft_steps, "sft.filter": json.dumps([f"id < {task.sft_rows}"])}
    shared |= {"algorithm.prompts_per_step": 8, "data.held_out": VALIDATION_ROWS, "eval.examples": VALIDATION_ROWS}
    shared |= {"eval.before": "false", "eval.every": 0, "run.max_steps_without_signal": 0}

    before: list[float] = []
    after: dict[str, list[float]] = {name: [] for name in SETTINGS}
    seconds: dict[str, list[float]] = {name: [] for name in SETTINGS}
    for seed in SEEDS:
        parent = f"{task.name}-{seed}"
        report = experiment.train(config, parent, shared | {"run.seed": seed, "run.steps": sft_steps})
        before.append(metric_of(report["evals"][-1], task.metric))
        for number, (name, keys) in enumerate(SETTINGS.items()):
            settings = shared | keys | {"run.seed": seed, "run.steps": sft_steps + RL_STEPS}
            report = experiment.train(config, f"{parent}-{number}", settings, fork_of=f"runs/{parent}@{sft_steps}")
            after[name].append(metric_of(report["evals"][-1], task.metric))
            seconds[name].append(sum(step["seconds_total"] for step in report["steps"][sft_steps:]))

    means: list[Cell] = [task.label, percent_range(before), *map(percent_range, after.values())]
    times: list[Cell] = ["seconds of RL", "", *(figure("{:.0f}", statistics.fmean(one)) for one in seconds.values())]
    return [means, times]


def measure(experiment: Experiment) -> Table:
    return Table(["Task", "After SFT", *SETTINGS], [row for task in TASKS for row in rows_of(experiment, task)])
