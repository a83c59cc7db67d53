"""The learning benchmark, which compares exploration with plain GRPO at two learning rates."""

import math
from dataclasses import dataclass
from itertools import accumulate
from statistics import fmean
from typing import Any

from curve import Chart, Series
from experiments import Experiment, majority_accuracy, read_jsonl
from learning_tasks import TASKS, UNTUNED_TASKS, Settings, Task, correct_constants
from tables import Cell, Figure, Table, count, figure, joined, percent

PLAIN: Settings = {"algorithm.advantage": "group", "algorithm.self_imitation": 0, "algorithm.entropy_bonus": 0}
EXPLORATION: Settings = {
    "algorithm.advantage": "maxrl",
    "algorithm.self_imitation": 0.5,
    "algorithm.entropy_bonus": 1.5,
}
SHARED: Settings = {
    "model.source": "hf:HuggingFaceTB/SmolLM2-135M-Instruct",
    "lora.rank": 16,
    "sampling.temperature": 1.0,
    "learner.warmup_steps": 2,
    "learner.checkpoint_every": 40,
    # A run that has stalled still gets all its completions.
    "run.max_steps_without_signal": 0,
    "eval.before": "false",
    # The time limit of an example would end a run early on a slow machine.
    "run.max_hours": 24,
}
# The comparison at equal minutes evaluates one of about this many adapters of a run.
KEPT_ADAPTERS = 20
# A learning rate that is this far behind the other with the first seed gets no further seeds.
CLEAR_LOSS = 0.1
CHART_METHODS = {"exploration": "GRPO with exploration", "grpo-low": "plain GRPO"}
STEPS_PER_POINT = 20


@dataclass
class Run:
    name: str
    report: dict[str, Any]

    @property
    def accuracy(self) -> float:
        return float(self.report["evals"][-1]["accuracy"])

    @property
    def minutes_by_step(self) -> list[float]:
        return list(accumulate(step["seconds_total"] / 60 for step in self.report["steps"]))


def keep_every(task: Task) -> int:
    return max(1, task.steps // KEPT_ADAPTERS)


def methods(task: Task) -> dict[str, Settings]:
    sft: Settings = {"sft.steps": task.steps, "sft.lr": task.default_lr, "sft.warmup_steps": 2, "sft.min_lr_ratio": 0.1}
    return {
        "sft": PLAIN | sft | {"learner.warmup_steps": 0} | task.sft_settings,
        "grpo": PLAIN,
        "grpo-low": PLAIN | {"learner.lr": f"{task.default_lr / 3:.1e}"},
        "exploration": EXPLORATION | {"run.keep_every": keep_every(task)},
    }


def task_settings(experiment: Experiment, task: Task) -> Settings:
    folder = experiment.folder / task.name
    settings = SHARED | task.prepare(experiment, folder)
    return settings | {
        "run.steps": task.steps,
        "data.source": folder / "train.jsonl",
        "data.held_out_source": folder / "test.jsonl",
        "data.held_out": len(read_jsonl(folder / "test.jsonl")),
    }


def train(experiment: Experiment, task: Task, method: str, seed: int) -> Run:
    name = f"{task.name}-{method}-{seed}"
    settings = task_settings(experiment, task) | methods(task)[method] | {"run.seed": seed}
    return Run(name, experiment.train(task.config, name, settings))


def accuracy_before(experiment: Experiment, task: Task) -> float:
    return float(
        experiment.evaluate_base(task.config, f"{task.name}-before", task_settings(experiment, task))["accuracy"]
    )


def accuracy_within(experiment: Experiment, task: Task, run: Run, minutes: float) -> float:
    """Evaluates the last adapter that the run had kept after that much training."""
    steps = sum(spent <= minutes for spent in run.minutes_by_step)
    if steps == task.steps:
        return run.accuracy
    step = steps - steps % keep_every(task)
    if step == 0:
        return accuracy_before(experiment, task)
    report = experiment.evaluate(run.name, [str(step)], [])
    return float(report["adapters"][0]["suites"][0]["pass_at_1"]["value"])


def mean_accuracy(runs: list[Run]) -> float:
    return fmean(run.accuracy for run in runs)


def mean_minutes(runs: list[Run]) -> float:
    return fmean(run.minutes_by_step[-1] for run in runs)


def cell(runs: list[Run]) -> Figure:
    mean = percent(mean_accuracy(runs))
    if len(runs) == 1:
        return mean
    by_seed = joined(count(100 * run.accuracy) for run in runs)
    return figure(f"{mean.format} ({by_seed.format})", *mean.values, *by_seed.values)


def compare(experiment: Experiment, task: Task) -> tuple[list[Cell], list[float]]:
    """Returns the task's cells, and exploration's lead over the better GRPO at equal completions and minutes."""
    plain = {method: [train(experiment, task, method, task.seeds[0])] for method in ("grpo", "grpo-low")}
    best_first = max(run.accuracy for [run] in plain.values())
    for method, runs in plain.items():
        if runs[0].accuracy > best_first - CLEAR_LOSS:
            runs.extend(train(experiment, task, method, seed) for seed in task.seeds[1 : task.max_plain_seeds])
    better = max(plain.values(), key=mean_accuracy)

    exploring = [train(experiment, task, "exploration", seed) for seed in task.seeds]
    in_time = fmean(accuracy_within(experiment, task, run, mean_minutes(better)) for run in exploring)

    cells: list[Cell] = [
        f"`{task.name}`, {task.steps} steps",
        percent(majority_accuracy(experiment.folder / task.name, correct_constants)),
        percent(accuracy_before(experiment, task)),
        percent(train(experiment, task, "sft", task.seeds[0]).accuracy),
        *map(cell, (*plain.values(), exploring)),
        figure("{:.1f}, {:.1f}", mean_minutes(better), mean_minutes(exploring)),
    ]
    return cells, [accuracy - mean_accuracy(better) for accuracy in (mean_accuracy(exploring), in_time)]


def results_table(experiment: Experiment, tasks: list[Task]) -> Table:
    head = ["Task", "Constant answer", "Before", "SFT", "GRPO", "GRPO, lower rate", "Exploration", "Minutes"]
    rows = [compare(experiment, task) for task in tasks]
    means = [fmean(column) for column in zip(*(leads for _, leads in rows), strict=True)]
    rows.append((["mean", *[""] * (len(head) - 1)], means))
    lines = [[*cells, *(figure("{:+.1f}", 100 * lead) for lead in leads)] for cells, leads in rows]
    return Table([*head, "Lead", "Lead at equal minutes"], lines)


def reward_curve(name: str, report: dict[str, Any]) -> Series:
    rewards = [step["reward_mean"] for step in report["steps"]]
    ends = list(range(STEPS_PER_POINT, len(rewards) + 1, STEPS_PER_POINT))
    return Series(name, ends, [round(fmean(rewards[end - STEPS_PER_POINT : end]), 3) for end in ends])


def countdown_chart(experiment: Experiment) -> Chart:
    """Returns Countdown's chart, with a line for each seed. It only reads runs that `compare` has trained."""
    series = []
    for method, name in CHART_METHODS.items():
        for run in sorted(experiment.folder.glob(f"runs/countdown-{method}-[0-9]")):
            series.append(reward_curve(name, experiment.report(run.name)))

    # A multiple of 20 % gives round ticks.
    top = math.ceil(5 * max(max(line.values) for line in series)) / 5
    return Chart("countdown", f"Countdown: correct samples in training (mean of {STEPS_PER_POINT} steps)", series, top)


def measure(experiment: Experiment) -> Table:
    table = results_table(experiment, TASKS)
    table.charts.append(countdown_chart(experiment))
    return table


def measure_untuned(experiment: Experiment) -> Table:
    return results_table(experiment, UNTUNED_TASKS)
