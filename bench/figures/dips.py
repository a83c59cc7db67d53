"""Measures which settings keep accuracy from falling in the first RL steps."""

import statistics
import subprocess
import sys
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

from experiments import EXAMPLES, Experiment
from tables import Cell, Figure, Table, count, figure, joined

SEEDS = [1, 2]
STEPS = 24
VALIDATION_EXAMPLES = 100
# The examples' configs set these keys, and this experiment needs their defaults.
DEFAULTS: dict[str, object] = {
    "algorithm.loss": "grpo",
    "algorithm.prompts_per_step": 8,
    "algorithm.completions_per_prompt": 8,
    "learner.beta1": 0.9,
    "learner.beta2": 0.999,
    "learner.warmup_steps": STEPS // 10,
}
LEARNING_RATE = 1.5e-4
QUICKSTART_STEPS = 6
QUICKSTART_LEARNING_RATE = 3e-4


@dataclass
class Task:
    """An example whose SFT stage gives the adapter that RL starts from."""

    name: str
    config: str
    rl_dataset: str
    sft_steps: int
    sft_seed: int
    sft_key: str
    sft_dataset: str


TASKS = [
    Task("count_letters", "sft.toml", "train.jsonl", 200, 42, "data.source", "train.jsonl"),
    Task("long_sums", "train.toml", "rl.jsonl", 60, 44, "sft.source", "sft.jsonl"),
]


def variants(learning_rate: float, steps: int) -> dict[str, dict[str, object]]:
    return {
        "unchanged": {"learner.lr": learning_rate},
        "warm-up over half the run": {"learner.lr": learning_rate, "learner.warmup_steps": steps // 2},
        "a third of the learning rate": {"learner.lr": f"{learning_rate / 3:.1e}"},
        # The limit can't be combined with `w8a8`, which the letters use otherwise.
        # Rounding in bf16 is as large as the limit, so set TINA_CPU=avx512 on a processor that has bf16.
        "`max_policy_change = 0.03`": {
            "learner.lr": learning_rate,
            "learner.max_policy_change": 0.03,
            "model.dtype": "auto",
        },
    }


def write_data(experiment: Experiment, task: Task) -> None:
    folder = experiment.folder / task.name
    subprocess.run([sys.executable, EXAMPLES / task.name / "make_data.py", folder], check=True)
    # With no more rows than are held out, every seed is evaluated on the same examples.
    rows = (folder / "validation.jsonl").read_text("utf-8").splitlines(keepends=True)
    (folder / "validation.jsonl").write_text("".join(rows[:VALIDATION_EXAMPLES]), "utf-8")


def data_settings(folder: Path, task: Task) -> dict[str, object]:
    return {
        "data.source": folder / task.rl_dataset,
        "data.held_out_source": folder / "validation.jsonl",
        "data.held_out": VALIDATION_EXAMPLES,
        task.sft_key: folder / task.sft_dataset,
    }


def train_sft(experiment: Experiment, task: Task) -> float:
    """Trains the adapter that the task's RL runs start from, and returns its accuracy."""
    settings = data_settings(experiment.folder / task.name, task)
    settings |= {"run.steps": task.sft_steps, "sft.steps": task.sft_steps, "run.seed": task.sft_seed, "eval.every": 0}
    name = f"{task.name}-sft"
    experiment.train(f"{task.name}/{task.config}", name, settings | {"eval.after": "false"})
    report = experiment.evaluate(name, ["latest"], ["--suite", str(experiment.folder / task.name / "validation.jsonl")])
    return float(report["adapters"][0]["suites"][0]["pass_at_1"]["value"])


def train_rl(experiment: Experiment, task: Task, variant: int, seed: int) -> list[float]:
    """Returns the validation accuracy after every sixth step."""
    settings = data_settings(experiment.folder / task.name, task) | DEFAULTS
    settings |= {"run.steps": STEPS, "sft.steps": 0, "run.seed": seed, "eval.every": 6, "sampling.temperature": 1.0}
    settings |= {"lora.init_from": experiment.adapter(f"{task.name}-sft")}
    settings |= list(variants(LEARNING_RATE, STEPS).values())[variant]
    report = experiment.train(f"{task.name}/{task.config}", f"{task.name}-{variant}-{seed}", settings)
    return [evaluation["accuracy"] for evaluation in report["evals"]]


def train_quickstart(experiment: Experiment, variant: int, seed: int) -> float:
    settings = list(variants(QUICKSTART_LEARNING_RATE, QUICKSTART_STEPS).values())[variant]
    settings |= {"run.seed": seed, "eval.before": "false"}
    report = experiment.train("../deploy/quickstart.toml", f"quickstart-{variant}-{seed}", settings)
    return float(report["evals"][-1]["accuracy"])


def largest_fall(accuracies: list[float]) -> float:
    """Returns how far the accuracy was below its highest earlier value, at the most."""
    return max(best - now for best, now in zip(accumulate(accuracies, max), accuracies, strict=True))


def cell(by_seed: list[float]) -> Figure:
    seeds = joined(count(100 * value) for value in by_seed)
    return figure(f"{{:.0f}} ({seeds.format})", 100 * statistics.fmean(by_seed), *seeds.values)


def measure(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = [[name] for name in variants(LEARNING_RATE, STEPS)]
    head = ["Setting"]
    for task in TASKS:
        write_data(experiment, task)
        start = train_sft(experiment, task)
        title = task.name.replace("_", " ").capitalize()
        head += [f"{title}: largest fall", f"End, from {100 * start:.0f}"]
        for variant, row in enumerate(rows):
            curves = [[start, *train_rl(experiment, task, variant, seed)] for seed in SEEDS]
            row += [cell([largest_fall(curve) for curve in curves]), cell([curve[-1] for curve in curves])]
    for variant, row in enumerate(rows):
        row.append(cell([train_quickstart(experiment, variant, seed) for seed in SEEDS]))
    return Table([*head, "Quickstart: end"], rows)
