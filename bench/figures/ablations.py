"""Measures GRPO on the word problems, with its controls and at three ranks."""

import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from experiments import ASDIV, Experiment, reported_gain
from tables import Cell, Table, count, figure, percent, percents

SEEDS = [1, 2, 3]
TEST_PROBLEMS = 200
STEPS = 50
BARE_NUMBER = r"sampling.regex=[0-9]+(\.[0-9]+)?"

CONFIG = "word_problems.toml"
RANKS = [4, 16, 64]
RANK_SEEDS = [1, 2]
REWARDS = {
    CONFIG: "GRPO on correctness",
    "ablations/format_reward.toml": "GRPO on the format alone",
}
RANDOM_REWARD = "ablations/random_reward.toml"
HEAD = ["Model", "Accuracy by seed (%)", "Mean (%)", "Tokens per answer"]


def common_settings(experiment: Experiment) -> dict[str, object]:
    asdiv = experiment.data / ASDIV
    problems = asdiv.read_text(encoding="utf-8").splitlines(keepends=True)
    random.Random(0).shuffle(problems)
    test = experiment.folder / "test.jsonl"
    test.write_text("".join(problems[:TEST_PROBLEMS]), encoding="utf-8")
    common: dict[str, object] = {"run.steps": STEPS, "model.dtype": "w8a8", "eval.before": "false"}
    return common | {"data.source": asdiv, "data.held_out_source": test}


def train(experiment: Experiment, config: str) -> list[dict[str, Any]]:
    """Returns the report of each seed's run."""
    settings = common_settings(experiment)
    return [experiment.train(config, f"{Path(config).stem}-{seed}", settings | {"run.seed": seed}) for seed in SEEDS]


def row(description: str, accuracies: list[float], lengths: list[float]) -> list[Cell]:
    return [description, percents(accuracies), percent(fmean(accuracies)), count(fmean(lengths))]


def row_of_evaluations(description: str, evaluations: list[dict[str, Any]]) -> list[Cell]:
    lengths = [evaluation["completion_tokens_mean"] for evaluation in evaluations]
    return row(description, [evaluation["accuracy"] for evaluation in evaluations], lengths)


def row_of_bare_numbers(experiment: Experiment, description: str, runs: list[str], adapter: str) -> list[Cell]:
    reports = [experiment.evaluate(run, [adapter], ["--set", BARE_NUMBER]) for run in runs]
    suites = [report["adapters"][0]["suites"][0] for report in reports]
    return row(description, [one["pass_at_1"]["value"] for one in suites], [one["length_mean"] for one in suites])


def measure_word_problems(experiment: Experiment) -> Table:
    base = experiment.evaluate_baseline(CONFIG, "base", common_settings(experiment))
    rows = [[*row_of_evaluations("base model", [base]), ""]]
    for config, description in REWARDS.items():
        reports = train(experiment, config)
        minutes = figure("{:.1f}", fmean(report["seconds"] for report in reports) / 60)
        rows.append([*row_of_evaluations(description, [report["evals"][-1] for report in reports]), minutes])
    return Table([*HEAD, "Minutes per run"], rows)


def measure_controls(experiment: Experiment) -> Table:
    # The folder of the main table is used, so that its runs are trained only once.
    experiment = replace(experiment, folder=experiment.folder.with_name("word_problems"))
    experiment.folder.mkdir(exist_ok=True)
    runs = [report["name"] for report in train(experiment, CONFIG)]

    rows = [
        row_of_evaluations("GRPO on random rewards", [one["evals"][-1] for one in train(experiment, RANDOM_REWARD)]),
        row_of_bare_numbers(experiment, "base model, forced to give a bare number", runs[:1], "base"),
        row_of_bare_numbers(experiment, "GRPO on correctness, forced to give a bare number", runs, "latest"),
    ]
    return Table(HEAD, rows)


def measure_ranks(experiment: Experiment) -> Table:
    vary: dict[str, Sequence[object]] = {"lora.rank": RANKS, "run.seed": RANK_SEEDS}
    swept = experiment.sweep([CONFIG], "ranks", vary, common_settings(experiment))
    rows: list[list[Cell]] = []
    for rank in RANKS:
        setting = swept[f"lora.rank={rank}"]
        by_seed = percents(run["score"] for run in setting["runs"])
        difference = reported_gain(setting["difference"]) if setting["difference"] else "best"
        rows.append([str(rank), by_seed, percent(setting["mean"]), difference])
    return Table(["Rank", "Accuracy by seed", "Mean", "Difference to the best"], rows)
