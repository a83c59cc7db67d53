"""Measures GRPO on the word problems with its controls and at three ranks, for docs/paper.md."""

import random
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from experiments import ASDIV, Experiment, difference_text, percent
from tables import Table

SEEDS = [1, 2, 3]
TEST_PROBLEMS = 200
STEPS = 50
BARE_NUMBER = r"sampling.regex=[0-9]+(\.[0-9]+)?"

CONFIG = "word_problems.toml"
RANKS = [4, 16, 64]
RANK_SEEDS = [1, 2]
CONDITIONS = {
    CONFIG: "correctness reward, rank 16",
    "ablations/format_reward.toml": "format reward alone, rank 16",
    "ablations/random_reward.toml": "random rewards, rank 16",
}


def run_name(seed: int) -> str:
    """Names the run that has the correctness reward."""
    return f"rewards/word_problems+run.seed={seed}"


def row(description: str, accuracies: list[float], lengths: list[float]) -> list[str]:
    by_seed = ", ".join(map(percent, accuracies))
    return [description, by_seed, percent(statistics.fmean(accuracies)), f"{statistics.fmean(lengths):.0f}"]


def results(experiment: Experiment, seed: int, adapters: list[str], options: list[str]) -> list[dict[str, Any]]:
    """Evaluates adapters of the run that has the correctness reward."""
    report = experiment.evaluate(run_name(seed), adapters, options)
    return [adapter["suites"][0] for adapter in report["adapters"]]


def common_settings(experiment: Experiment) -> dict[str, object]:
    asdiv = experiment.data / ASDIV
    problems = asdiv.read_text(encoding="utf-8").splitlines(keepends=True)
    random.Random(0).shuffle(problems)
    test = experiment.folder / "test.jsonl"
    test.write_text("".join(problems[:TEST_PROBLEMS]), encoding="utf-8")
    common: dict[str, object] = {"run.steps": STEPS, "model.dtype": "w8a8", "eval.before": "false"}
    return common | {"data.source": asdiv, "data.held_out_source": test}


def measure_ranks(experiment: Experiment) -> Table:
    vary: dict[str, Sequence[object]] = {"lora.rank": RANKS, "run.seed": RANK_SEEDS}
    swept = experiment.sweep([CONFIG], "ranks", vary, common_settings(experiment))
    rows = []
    for rank in RANKS:
        setting = swept[f"lora.rank={rank}"]
        by_seed = ", ".join(percent(run["score"]) for run in setting["runs"])
        rows.append([str(rank), by_seed, percent(setting["mean"]), difference_text(setting)])
    return Table(["Rank", "Accuracy by seed", "Mean", "Difference to the best"], rows)


def measure(experiment: Experiment) -> Table:
    swept = experiment.sweep(list(CONDITIONS), "rewards", {"run.seed": SEEDS}, common_settings(experiment))
    rows = []
    for config, description in CONDITIONS.items():
        reports = experiment.member_reports("rewards", swept[Path(config).stem])
        last = [report["evals"][-1] for report in reports]
        lengths = [one["completion_tokens_mean"] for one in last]
        rows.append(row(description, [one["accuracy"] for one in last], lengths))

    for description, adapter, seeds, more in [
        ("base model, forced to give a bare number", "base", SEEDS[:1], ["--set", BARE_NUMBER]),
        ("rank 16, forced to give a bare number", "latest", SEEDS, ["--set", BARE_NUMBER]),
    ]:
        suites = [results(experiment, seed, [adapter], more)[0] for seed in seeds]
        accuracies, lengths = [one["pass_at_1"]["value"] for one in suites], [one["length_mean"] for one in suites]
        rows.append(row(description, accuracies, lengths))
    return Table(["Model", "Accuracy by seed", "Mean", "Tokens per answer"], rows)
