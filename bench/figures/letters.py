"""Measures the letter-counting results of docs/paper.md, and draws their curve."""

import statistics
import subprocess
import sys
from typing import Any

from curve import Series, write_chart
from experiments import EXAMPLES, ROOT, Experiment, percent, table

SEEDS = [42, 43, 44]
TEST_PROBLEMS = 500
# Stage 2 gets another seed than stage 1, so that it sees other prompts.
STAGE_2_SEED_OFFSET = 100


def train(experiment: Experiment, seed: int) -> dict[str, dict[str, Any]]:
    """Trains both stages and the control, and returns their reports."""
    folder = experiment.folder
    data: dict[str, object] = {
        "data.source": folder / "train.jsonl",
        "data.held_out_source": folder / "validation.jsonl",
    }
    first = data | {"run.seed": seed, "eval.every": 100}
    second = data | {"run.seed": seed + STAGE_2_SEED_OFFSET, "lora.init_from": experiment.adapter(f"sft-{seed}")}
    return {
        "sft": experiment.train("count_letters/sft.toml", f"sft-{seed}", first),
        "grpo": experiment.train("count_letters/grpo.toml", f"grpo-{seed}", second | {"learner.lr": 1e-4}),
        "more": experiment.train("count_letters/more_sft.toml", f"more-{seed}", second),
    }


def table_row(experiment: Experiment, seed: int) -> tuple[list[str], list[float]]:
    adapters = [experiment.adapter(f"{stage}-{seed}") for stage in ("sft", "grpo", "more")]
    suite = ["--suite", str(experiment.folder / "test.jsonl"), "--limit", str(TEST_PROBLEMS)]
    report = experiment.evaluate(f"grpo-{seed}", adapters, suite)
    scores = [adapter["suites"][0]["pass_at_1"]["value"] for adapter in report["adapters"]]
    cells = [percent(scores[0])]
    for score, change in zip(scores[1:], report["changes"], strict=True):
        gain = "{:+.1f} ({:+.1f} to {:+.1f})".format(*(100 * change[key] for key in ("value", "low", "high")))
        cells += [percent(score), gain]
    return [str(seed), *cells], scores


def curve(seed: int, reports: dict[str, dict[str, Any]]) -> Series:
    """Returns the validation accuracy by step, with GRPO's steps counted after those of SFT."""
    points = [(point["step"], point["accuracy"]) for point in reports["sft"]["evals"]]
    points += [(reports["sft"]["done"] + point["step"], point["accuracy"]) for point in reports["grpo"]["evals"]]
    return Series(f"seed {seed}", points)


def measure(experiment: Experiment) -> str:
    subprocess.run([sys.executable, EXAMPLES / "count_letters/make_data.py", experiment.folder], check=True)
    reports = {seed: train(experiment, seed) for seed in SEEDS}
    rows, scores = zip(*(table_row(experiment, seed) for seed in SEEDS), strict=True)
    sft, grpo, more = (percent(statistics.fmean(column)) for column in zip(*scores, strict=True))
    for seed, stages in reports.items():
        print(f"seed {seed}, minutes:", {stage: round(report["seconds"] / 60, 1) for stage, report in stages.items()})
    write_chart(
        ROOT / "docs/page/letters.svg",
        "validation accuracy",
        [curve(seed, stages) for seed, stages in reports.items()],
        boundary=(reports[SEEDS[0]]["sft"]["done"], "SFT", "GRPO"),
        reference=(0.6, "verl, all weights on a GPU"),
    )
    head = ["Seed", "After SFT", "Then GRPO", "GRPO's gain", "Further SFT instead", "Its gain"]
    return table(head, [*rows, ["mean", sft, f"**{grpo}**", "", f"**{more}**", ""]])
