"""Trains on five tasks of reasoning-gym that nobody tuned for.

The tasks are chosen before any training: the candidates are tried from the shortest questions to the longest, and the
first five on which the base model's validation accuracy is in `ACCURACY_RANGE` are taken.
"""

import json
import subprocess
from typing import Any

from experiments import EXAMPLES, Experiment, majority_accuracy, reported_gain, set_options
from tables import Cell, Table, count, figure, percent

TASK_COUNT = 5
ACCURACY_RANGE = (0.05, 0.6)
CONFIG = "reasoning_gym/train.toml"
# These are the tasks of reasoning-gym 0.1.25 whose questions have at most 240 characters on average, shortest first.
CANDIDATES = [
    "number_sequence",
    "basic_arithmetic",
    "simple_equations",
    "complex_arithmetic",
    "spell_backward",
    "lcm",
    "coin_flip",
    "count_primes",
    "chain_sum",
    "count_bits",
    "calendar_arithmetic",
    "products",
    "decimal_chain_sum",
    "gcd",
    "letter_counting",
    "sentence_reordering",
    "fraction_simplification",
    "prime_factorization",
    "time_intervals",
    "number_filtering",
    "caesar_cipher",
    "decimal_arithmetic",
    "syllogism",
    "word_sequence_reversal",
    "base_conversion",
    "leg_counting",
    "bf",
    "word_ladder",
    "family_relationships",
    "rotate_matrix",
    "power_function",
    "simple_geometry",
    "number_format",
]


def settings_of(experiment: Experiment, task: str) -> dict[str, object]:
    folder = experiment.folder / task
    return {
        "data.source": folder / "train.jsonl",
        "data.held_out_source": folder / "validation.jsonl",
        "reward.0.command": json.dumps([str(experiment.python), str(EXAMPLES / "reasoning_gym/score.py")]),
    }


def settings_for_test_set(experiment: Experiment, task: str) -> dict[str, object]:
    return {"data.held_out_source": experiment.folder / task / "test.jsonl", "data.held_out": 200}


def write_data(experiment: Experiment, task: str) -> None:
    if not (experiment.folder / task / "train.jsonl").exists():
        script = EXAMPLES / "reasoning_gym/make_data.py"
        subprocess.run([experiment.python, script, task, experiment.folder / task], check=True)


def base_accuracy(experiment: Experiment, task: str) -> float | None:
    """Returns None for a task that has too few distinct questions."""
    try:
        write_data(experiment, task)
    except subprocess.CalledProcessError:
        return None
    return float(experiment.evaluate_base(CONFIG, f"{task}-base", settings_of(experiment, task))["accuracy"])


def choose_tasks(experiment: Experiment) -> list[str]:
    chosen: list[str] = []
    low, high = ACCURACY_RANGE
    for task in CANDIDATES:
        accuracy = base_accuracy(experiment, task)
        print(f"{task}: {accuracy}", flush=True)
        if accuracy is not None and low <= accuracy <= high:
            chosen.append(task)
        if len(chosen) == TASK_COUNT:
            break
    return chosen


def table_row(experiment: Experiment, task: str) -> list[Cell]:
    run = experiment.train(CONFIG, task, settings_of(experiment, task))
    options = set_options(settings_for_test_set(experiment, task))
    report: dict[str, Any] = experiment.evaluate(task, ["base", "latest"], options)
    before, after = (adapter["suites"][0]["pass_at_1"]["value"] for adapter in report["adapters"])
    gain = reported_gain(report["changes"][0])
    majority = majority_accuracy(experiment.folder / task, lambda row: [row["answer"]])
    accuracies = [percent(majority), percent(before), percent(after)]
    return [f"`{task}`", count(run["done"]), figure("{:.1f}", run["seconds"] / 60), *accuracies, gain]


def measure(experiment: Experiment) -> Table:
    rows = [table_row(experiment, task) for task in choose_tasks(experiment)]
    return Table(["Task", "Steps", "Minutes", "Most frequent answer", "Before", "After", "Gain"], rows)
