"""Measures the long-sums example, and draws its curves."""

import statistics
import subprocess
import sys
from typing import Any

from curve import Chart, Series
from experiments import EXAMPLES, Experiment, set_options
from tables import Cell, Table, figure, percent

CONFIG = "long_sums/train.toml"
SEEDS = [42, 43, 44]
SFT_STEPS = 240
TEST_EXAMPLES = 300
# The steps for eleven terms don't fit into the limit of training.
MAX_TOKENS = 140


def write_data(experiment: Experiment) -> None:
    subprocess.run([sys.executable, EXAMPLES / "long_sums/make_data.py", experiment.folder], check=True)


def data_settings(experiment: Experiment) -> dict[str, object]:
    files = {"sft.source": "sft", "data.source": "rl", "data.held_out_source": "validation"}
    return {key: experiment.folder / f"{name}.jsonl" for key, name in files.items()}


def train(experiment: Experiment, seed: int) -> dict[str, Any]:
    return experiment.train(CONFIG, f"seed-{seed}", data_settings(experiment) | {"run.seed": seed})


def accuracy_with_forced_steps(experiment: Experiment, run: str, adapter: str) -> float:
    """Evaluates an adapter on the test set, with every answer constrained to begin like a worked solution."""
    settings: dict[str, object] = {
        "data.held_out_source": experiment.folder / "test.jsonl",
        "data.held_out": TEST_EXAMPLES,
        "sampling.regex": r"'Steps:(.|\n)*'",
    }
    report = experiment.evaluate(run, [adapter], set_options(settings))
    return float(report["adapters"][0]["suites"][0]["pass_at_1"]["value"])


def test_accuracies(experiment: Experiment, run: str, adapters: list[str]) -> list[list[float]]:
    """Returns each adapter's accuracy on the test sums and on the longer sums."""
    suites = ",".join(str(experiment.folder / name) for name in ("test.jsonl", "longer.jsonl"))
    report = experiment.evaluate(run, adapters, ["--suite", suites, "--max-tokens", str(MAX_TOKENS)])
    return [[suite["pass_at_1"]["value"] for suite in adapter["suites"]] for adapter in report["adapters"]]


def accuracy_columns(experiment: Experiment, seed: int) -> list[float]:
    run = f"seed-{seed}"
    sft, grpo = test_accuracies(experiment, run, [str(SFT_STEPS), "latest"])
    return [sft[0], accuracy_with_forced_steps(experiment, run, str(SFT_STEPS)), grpo[0], sft[1], grpo[1]]


def curves(reports: dict[int, dict[str, Any]], field: str) -> list[Series]:
    series = []
    for seed, report in reports.items():
        steps = [point["step"] for point in report["evals"]]
        series.append(Series(f"seed {seed}", steps, [point[field] for point in report["evals"]]))
    return series


def measure(experiment: Experiment) -> Table:
    write_data(experiment)
    reports = {seed: train(experiment, seed) for seed in SEEDS}
    accuracies = {seed: accuracy_columns(experiment, seed) for seed in SEEDS}

    lengths = curves(reports, "completion_tokens_mean")
    charts = [
        Chart("long_sums", "validation accuracy", curves(reports, "accuracy"), last_sft_step=SFT_STEPS),
        Chart("long_sums_length", "tokens per answer", lengths, top=60, tick_format=".0f", last_sft_step=SFT_STEPS),
    ]

    rows: list[list[Cell]] = []
    for seed in SEEDS:
        rows.append([str(seed), *map(percent, accuracies[seed]), figure("{:.1f}", reports[seed]["seconds"] / 60)])
    means = [percent(statistics.fmean(column)) for column in zip(*accuracies.values(), strict=True)]
    head = ["After SFT", "After SFT, steps forced", "After GRPO", "Longer sums, after SFT", "Longer sums, after GRPO"]
    return Table(["Seed", *head, "Minutes"], [*rows, ["mean", *means, ""]], charts=charts)
