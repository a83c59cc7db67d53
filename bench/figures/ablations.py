"""Measures the ablations of docs/paper.md on the word problems: ablations.py TINA FOLDER ASDIV_JSONL

Run it again to resume after an interruption.
"""

import argparse
import random
import statistics
from pathlib import Path

from runs import Experiment, percent

SEEDS = [1, 2, 3]
TEST_PROBLEMS = 200
BARE_NUMBER = r"sampling.regex=[0-9]+(\.[0-9]+)?"

# Each condition has a name for its runs, a description, a config and settings.
CONDITIONS: list[tuple[str, str, str, dict[str, object]]] = [
    ("rank-4", "correctness reward, rank 4", "word_problems.toml", {"lora.rank": 4}),
    ("rank-16", "correctness reward, rank 16", "word_problems.toml", {}),
    ("rank-64", "correctness reward, rank 64", "word_problems.toml", {"lora.rank": 64}),
    ("format", "format reward alone, rank 16", "ablations/format_reward.toml", {}),
    ("random", "random rewards, rank 16", "ablations/random_reward.toml", {}),
]


def print_row(description: str, accuracies: list[float], lengths: list[float]) -> None:
    by_seed = ", ".join(map(percent, accuracies))
    mean, length = percent(statistics.fmean(accuracies)), statistics.fmean(lengths)
    print(f"| {description} | {by_seed} | {mean} | {length:.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the ablations on the word problems.")
    for name in ("tina", "folder", "asdiv"):
        parser.add_argument(name, type=Path)
    options = parser.parse_args()
    experiment = Experiment(options.tina.resolve(), options.folder.resolve())
    experiment.folder.mkdir(parents=True, exist_ok=True)
    # All seeds are tested on the same problems, which Tina removes from the training data.
    problems = options.asdiv.read_text(encoding="utf-8").splitlines(keepends=True)
    random.Random(0).shuffle(problems)
    test = experiment.folder / "test.jsonl"
    test.write_text("".join(problems[:TEST_PROBLEMS]), encoding="utf-8")
    common: dict[str, object] = {"run.steps": 50, "model.dtype": "w8a8", "eval.before": "false"}
    common |= {"data.source": options.asdiv.resolve(), "data.held_out_source": test}

    print("| Model | Accuracy by seed | Mean | Tokens per answer |", "|---|--:|--:|--:|", sep="\n")
    for name, description, config, settings in CONDITIONS:
        reports = [experiment.train(config, f"{name}-{seed}", common | settings | {"run.seed": seed}) for seed in SEEDS]
        last = [report["evals"][-1] for report in reports]
        print_row(description, [one["accuracy"] for one in last], [one["completion_tokens_mean"] for one in last])
    for description, adapter, seeds, more in [
        ("rank 16, forced to give a bare number", "latest", SEEDS, ["--set", BARE_NUMBER]),
        ("base model", "base", SEEDS[:1], []),
        ("base model, forced to give a bare number", "base", SEEDS[:1], ["--set", BARE_NUMBER]),
    ]:
        suites = [experiment.evaluate(f"rank-16-{seed}", [adapter], more)["adapters"][0]["suites"][0] for seed in seeds]
        print_row(description, [one["pass_at_1"]["value"] for one in suites], [one["length_mean"] for one in suites])


if __name__ == "__main__":
    main()
