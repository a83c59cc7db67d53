"""Evaluates the base models with room to finish, on the problems of the GRPO runs that show a gain."""

import statistics
from typing import Any

import ablations
import gym_tasks
import quickstart
from experiments import Experiment, percent
from tables import Table

MAX_TOKENS = 200
GYM_TASKS = ["number_sequence", "chain_sum"]


def evaluate_base(experiment: Experiment, config: str, name: str, settings: dict[str, object]) -> dict[str, Any]:
    return experiment.evaluate_base(config, name, settings | {"eval.max_tokens": MAX_TOKENS})


def row(description: str, evaluations: list[dict[str, Any]]) -> list[str]:
    def mean(key: str) -> float:
        return statistics.fmean(evaluation[key] for evaluation in evaluations)

    length = f"{mean('completion_tokens_mean'):.0f}"
    return [description, percent(mean("accuracy")), length, percent(mean("truncated_share"))]


def measure(experiment: Experiment) -> Table:
    addition = [
        evaluate_base(experiment, quickstart.CONFIG, f"addition-{seed}", {"run.seed": seed})
        for seed in quickstart.SEEDS
    ]
    rows = [row("addition (the quickstart)", addition)]

    asdiv = evaluate_base(experiment, ablations.CONFIG, "asdiv", ablations.common_settings(experiment))
    rows.append(row("ASDiv", [asdiv]))

    for task in GYM_TASKS:
        gym_tasks.write_data(experiment, task)
        settings = gym_tasks.settings_of(experiment, task) | gym_tasks.settings_for_test_set(experiment, task)
        rows.append(row(f"`{task}`", [evaluate_base(experiment, gym_tasks.CONFIG, task, settings)]))

    return Table(["Task", "Accuracy (%)", "Tokens per answer", "Truncated (%)"], rows)
