"""Compares the GRPO stage of the long-sums example with two other ways to continue from its SFT adapter."""

import re
from dataclasses import replace
from typing import Any

import long_sums
from experiments import EXAMPLES, Experiment
from tables import Cell, Table, count, percent

# The example's settings were chosen mostly with another seed.
SEED = 42
GRPO_RUN = f"seed-{SEED}"
# This is one more epoch over the SFT examples.
FURTHER_SFT_STEPS = 375


def shared_settings(experiment: Experiment, steps: int) -> dict[str, object]:
    adapter = experiment.folder / "runs" / GRPO_RUN / f"adapters/{long_sums.SFT_STEPS:06}"
    settings: dict[str, object] = {"run.steps": steps, "sft.steps": steps, "lora.init_from": adapter}
    # Another seed than the first stage's gives another order of the examples.
    return settings | {"run.seed": SEED + 100, "eval.every": 0, "eval.after": "false"}


def train_further_sft(experiment: Experiment) -> dict[str, Any]:
    settings = long_sums.data_settings(experiment) | shared_settings(experiment, FURTHER_SFT_STEPS)
    # These are the defaults for continuing from a trained adapter.
    settings |= {"sft.lr": 5e-4, "sft.warmup_steps": 15}
    return experiment.train(long_sums.CONFIG, "further-sft", settings)


def train_rejection_sampling(experiment: Experiment, steps: int) -> dict[str, Any]:
    """Samples like the GRPO stage and has its learning rate schedule, but does SFT on the correct completions."""
    example = (EXAMPLES / long_sums.CONFIG).read_text("utf-8")
    section = '[sft]\nfrom = "own"\nshared_schedule = true\n\n'
    config = experiment.folder / "rejection_sampling.toml"
    config.write_text(re.sub(r"\[sft\]\n[^\[]*", section, example), "utf-8")
    return experiment.train(str(config), "rejection-sampling", shared_settings(experiment, steps))


def table_row(experiment: Experiment, title: str, run: str, steps: list[dict[str, Any]]) -> list[Cell]:
    [accuracies] = long_sums.test_accuracies(experiment, run, ["latest"])
    sampled = sum(step["tokens_sampled"] for step in steps)
    trained = sum(step["learner"]["tokens_trained"] for step in steps)
    return [title, count(len(steps)), count(sampled), count(trained), *map(percent, accuracies)]


def measure(experiment: Experiment) -> Table:
    # The folder of the example's own table is used, so that its run is trained only once.
    experiment = replace(experiment, folder=experiment.folder.with_name("long_sums"))
    long_sums.write_data(experiment)
    grpo_steps = long_sums.train(experiment, SEED)["steps"][long_sums.SFT_STEPS :]
    rejection_steps = train_rejection_sampling(experiment, len(grpo_steps))["steps"]
    sft_steps = train_further_sft(experiment)["steps"]
    further_sft = table_row(experiment, "further SFT", "further-sft", sft_steps)
    forced = long_sums.accuracy_with_forced_steps(experiment, "further-sft", "latest")
    rows: list[list[Cell]] = [
        table_row(experiment, "GRPO", GRPO_RUN, grpo_steps),
        table_row(experiment, "rejection sampling", "rejection-sampling", rejection_steps),
        further_sft,
        ["further SFT, steps forced", "", "", "", percent(forced), ""],
    ]
    return Table(["Second stage", "Steps", "Tokens sampled", "Tokens trained on", "Test sums", "Longer sums"], rows)
