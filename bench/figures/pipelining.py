"""Measures how fast pipelined training samples, and how well it learns."""

import contextlib
import re
import statistics
import subprocess
import time
from pathlib import Path
from typing import Any

import long_sums
from experiments import ASDIV, EXAMPLES, Experiment, set_options
from tables import Cell, Table, count, figure, gain, percents

STALENESS = 4
SEEDS = [42, 43, 44]
SPEED_CONFIG = "gsm8k.toml"
SPEED_DATASET = "gsm8k_train.jsonl"
SPEED_STEPS = 10
MEMORY_POLL_SECONDS = 0.2
# In a short run the lag of a few steps weighs more than in a long one.
LEARNING_STEPS = 30
# The 97.5th percentile of Student's t distribution, for the differences of three seeds.
T_QUANTILE = 4.303


def tree_megabytes(pid: int) -> float:
    """Returns the memory of a process and its children. A page that several of them map counts once."""
    children = [child for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    summaries = [Path(f"/proc/{process}/smaps_rollup").read_text() for process in [pid, *children]]
    sizes = [size for summary in summaries for size in re.findall(r"^Pss: +(\d+) kB", summary, re.MULTILINE)]
    return sum(map(int, sizes)) * 1024 / 1e6


def speed_settings(experiment: Experiment, prompts: int, staleness: int) -> dict[str, object]:
    return {
        "run.steps": SPEED_STEPS,
        "run.max_steps_without_signal": 0,
        "model.source": "hf:HuggingFaceTB/SmolLM2-135M-Instruct",
        "model.dtype": "auto",
        "data.source": experiment.data / SPEED_DATASET,
        "algorithm.prompts_per_step": prompts,
        "algorithm.completions_per_prompt": 2,
        "algorithm.max_staleness": staleness,
        # With a KL penalty every step computes a gradient, even if all its answers are incorrect.
        "algorithm.kl_beta": 0.04,
    }


def peak_megabytes(experiment: Experiment, share_model: str) -> float:
    """Returns the peak memory of a pipelined run whose short completions leave the weights as the largest part."""
    short: dict[str, object] = {"run.name": "memory", "run.steps": 2, "sampling.max_tokens": 16}
    settings = speed_settings(experiment, 1, STALENESS) | short | {"rollout.share_model": share_model}
    command = [str(experiment.tina), "up", str(EXAMPLES / SPEED_CONFIG), "--overwrite", *set_options(settings)]
    megabytes = 0.0
    with subprocess.Popen(command, cwd=experiment.folder, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            # A process may exit while its files are being read.
            with contextlib.suppress(OSError):
                megabytes = max(megabytes, tree_megabytes(process.pid))
            time.sleep(MEMORY_POLL_SECONDS)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return megabytes


def sampling_rate(steps: list[dict[str, Any]]) -> float:
    seconds = sum(step["seconds_total"] - step["seconds_learn"] for step in steps)
    return float(sum(step["tokens_sampled"] for step in steps) / seconds)


def measure_speed(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for prompts in [1, 2]:
        runs = [
            experiment.train(SPEED_CONFIG, f"{title}-{prompts}", speed_settings(experiment, prompts, staleness))[
                "steps"
            ]
            for title, staleness in [("synchronous", 0), ("pipelined", STALENESS)]
        ]
        synchronous, pipelined = map(sampling_rate, runs)
        seconds = [statistics.fmean(step["seconds_total"] for step in steps) for steps in runs]
        rates = [count(synchronous), count(pipelined), figure("{:.2f}", pipelined / synchronous)]
        rows.append([str(2 * prompts), *rates, figure("{:.1f} to {:.1f}", *seconds)])
    head = ["Completions per step", "Synchronous (tokens/s)", "Pipelined (tokens/s)", "Ratio", "Step (s)"]

    shared, separate = (peak_megabytes(experiment, share_model) for share_model in ["true", "false"])
    memory = figure(
        "With completions of 16 tokens, all processes of the pipelined run together peak at "
        "{:,.0f} MB, and at {:,.0f} MB with `rollout.share_model = false`.",
        shared,
        separate,
    )
    return Table(head, rows, [memory])


def train_sft(experiment: Experiment) -> None:
    long_sums.write_data(experiment)
    settings: dict[str, object] = {"run.steps": long_sums.SFT_STEPS, "eval.every": 0}
    experiment.train(long_sums.CONFIG, "sft", long_sums.data_settings(experiment) | settings)


def train_long_sums(experiment: Experiment, seed: int, staleness: int) -> dict[str, Any]:
    settings: dict[str, object] = {
        "lora.init_from": experiment.adapter("sft"),
        "sft.steps": 0,
        "run.steps": LEARNING_STEPS,
        "run.seed": seed,
        "eval.every": 0,
        "algorithm.max_staleness": staleness,
    }
    name = f"long-sums-{seed}-{staleness}"
    return experiment.train(long_sums.CONFIG, name, long_sums.data_settings(experiment) | settings)


def train_word_problems(experiment: Experiment, seed: int, staleness: int) -> dict[str, Any]:
    settings: dict[str, object] = {
        "data.source": experiment.data / ASDIV,
        "data.held_out_seed": SEEDS[0],
        "run.steps": LEARNING_STEPS,
        "run.seed": seed,
        "eval.before": "false",
        "algorithm.max_staleness": staleness,
    }
    return experiment.train("word_problems.toml", f"word-problems-{seed}-{staleness}", settings)


def comparison_row(task: str, reports: dict[int, list[dict[str, Any]]]) -> list[Cell]:
    """Compares the runs of each seed at their end. `reports` has them by staleness."""
    synchronous = [report["evals"][-1]["accuracy"] for report in reports[0]]
    pipelined = [report["evals"][-1]["accuracy"] for report in reports[STALENESS]]
    differences = [100 * (own - other) for own, other in zip(pipelined, synchronous, strict=True)]
    mean = statistics.fmean(differences)
    margin = T_QUANTILE * statistics.stdev(differences) / len(differences) ** 0.5
    difference = gain(mean, mean - margin, mean + margin)
    return [task, count(LEARNING_STEPS), percents(synchronous), percents(pipelined), difference]


def measure_learning(experiment: Experiment) -> Table:
    train_sft(experiment)
    sums = {n: [train_long_sums(experiment, seed, n) for seed in SEEDS] for n in [0, STALENESS]}
    problems = {n: [train_word_problems(experiment, seed, n) for seed in SEEDS] for n in [0, STALENESS]}
    rows = [comparison_row("Long sums", sums), comparison_row("Word problems", problems)]
    return Table(["Task", "GRPO steps", "Synchronous (%)", f"Staleness {STALENESS} (%)", "Difference (points)"], rows)
