"""Evaluates the base model with room to finish, on the tasks of reasoning-gym on which GRPO shows a gain."""

import gym_tasks
from experiments import Experiment
from tables import Cell, Table, count, percent

GYM_TASKS = ["number_sequence", "chain_sum"]


def row(experiment: Experiment, task: str) -> list[Cell]:
    gym_tasks.write_data(experiment, task)
    settings = gym_tasks.settings_of(experiment, task) | gym_tasks.settings_for_test_set(experiment, task)
    base = experiment.evaluate_baseline(gym_tasks.CONFIG, task, settings)
    length = count(base["completion_tokens_mean"])
    return [f"`{task}`", percent(base["accuracy"]), length, percent(base["truncated_share"])]


def measure(experiment: Experiment) -> Table:
    rows = [row(experiment, task) for task in GYM_TASKS]
    return Table(["Task", "Accuracy (%)", "Tokens per answer", "Truncated (%)"], rows)
