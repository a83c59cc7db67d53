#!/usr/bin/env python3
"""Measures tables of the docs on this machine, and writes them there with the processor's name.

Each table stands between `<!-- measured: NAME -->` and `<!-- end -->`. Finished training runs and
evaluations in the output folder are reused, so the same command resumes after an interruption.
"""

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import ablations
import baselines
import code_reward
import dips
import dry_runs
import gradient_filter
import gsm8k
import gsm8k_360m
import gsm8k_exploration
import gsm8k_race
import gym_tasks
import layouts
import learning
import letters
import long_sums
import long_sums_controls
import mbpp
import models
import paper_shape
import pipelining
import quantization
import quickstart
import readme
import recipe
import scaling
import sft_runs
import speculation
import tasks
import throughput
import token_limit
import torch_race
import trl_race
import trl_replay
import verifier
import word_problems
from experiments import ROOT, Experiment


@dataclass
class Table:
    page: str
    measure: Callable[[Experiment], str]
    datasets: tuple[str, ...] = ()


# The quick ones come first.
TABLES = {
    "linear_classifier": Table("docs/results.md", baselines.measure_linear_classifier, baselines.INTENT_DATASETS),
    "coordinator": Table("docs/performance.md", throughput.measure_coordinator),
    "throughput": Table("docs/performance.md", throughput.measure),
    "speculation": Table("docs/performance.md", speculation.measure, (speculation.DATASET,)),
    "models": Table("docs/performance.md", models.measure),
    "quickstart": Table("docs/results.md", quickstart.measure),
    "layouts": Table("docs/performance.md", layouts.measure),
    "workers": Table("docs/performance.md", scaling.measure_workers),
    "pipelining": Table("docs/performance.md", pipelining.measure_speed, (pipelining.SPEED_DATASET,)),
    "quantization": Table("docs/ablations.md", quantization.measure, (quantization.DATASET,)),
    "verifier": Table("docs/ablations.md", verifier.measure, (verifier.FOLDER,)),
    "word_problems": Table("docs/results.md", word_problems.measure, (word_problems.DATASET,)),
    "token_limit": Table("docs/results.md", token_limit.measure, (word_problems.DATASET,)),
    "small_datasets": Table(
        "docs/results.md",
        sft_runs.measure_small_datasets,
        ("intents150.csv", "intents150_test.csv", "receipts.jsonl"),
    ),
    "trl_replay": Table("docs/paper.md", trl_replay.measure),
    "gpu_cost": Table("docs/paper.md", dry_runs.measure_cost, (dry_runs.DATASET,)),
    "forecast": Table("docs/dry-run.md", dry_runs.measure_forecast, (dry_runs.DATASET,)),
    "paper_shape": Table("docs/performance.md", paper_shape.measure),
    "gsm8k_race": Table("docs/performance.md", gsm8k_race.measure, (gsm8k_race.DATASET,)),
    "trl_race": Table("docs/performance.md", trl_race.measure),
    "trl_race_sft": Table("docs/performance.md", trl_race.measure_sft, (gradient_filter.DATASET,)),
    "torch_race": Table("docs/performance.md", torch_race.measure),
    "gradient_filter": Table("docs/ablations.md", gradient_filter.measure, (gradient_filter.DATASET,)),
    "tasks": Table("docs/results.md", tasks.measure, tasks.DATASETS),
    "recipe": Table("docs/ablations.md", recipe.measure, recipe.DATASETS),
    "sft_budget": Table("docs/results.md", sft_runs.measure_budget, ("intents150.csv", "intents150_test.csv")),
    "sft": Table("docs/results.md", sft_runs.measure, sft_runs.DATASETS),
    "tool_calls_budget": Table(
        "docs/results.md",
        sft_runs.measure_tool_calls_budget,
        ("assistant_train.jsonl", "assistant_test.jsonl", "assistant_tools.json"),
    ),
    "long_sums": Table("docs/results.md", long_sums.measure),
    "long_sums_controls": Table("docs/results.md", long_sums_controls.measure),
    "staleness": Table("docs/performance.md", pipelining.measure_learning, (word_problems.DATASET,)),
    "dips": Table("docs/ablations.md", dips.measure),
    "gym_tasks": Table("docs/results.md", gym_tasks.measure),
    "mbpp": Table("docs/results.md", mbpp.measure, (mbpp.DATASET,)),
    "code_reward": Table("docs/ablations.md", code_reward.measure, code_reward.DATASETS),
    "letters": Table("docs/paper.md", letters.measure),
    "learning_untuned": Table("docs/results.md", learning.measure_untuned),
    "learning": Table("docs/results.md", learning.measure, (word_problems.DATASET,)),
    "ranks": Table("docs/paper.md", ablations.measure_ranks, ("asdiv.jsonl",)),
    "ablations": Table("docs/paper.md", ablations.measure, ("asdiv.jsonl",)),
    "gsm8k": Table("docs/paper.md", gsm8k.measure, ("gsm8k_train.jsonl", "gsm8k_test.jsonl")),
    "gsm8k_360m": Table("docs/paper.md", gsm8k_360m.measure, (gsm8k_360m.CHECKOUT,)),
    "gsm8k_exploration": Table("docs/paper.md", gsm8k_exploration.measure, (gsm8k_360m.CHECKOUT,)),
    "svamp": Table("docs/paper.md", gsm8k_360m.measure_svamp, (gsm8k_360m.CHECKOUT, gsm8k_360m.SVAMP)),
}
TABLES_THAT_NEED_PYTHON = {
    "code_reward",
    "gsm8k_race",
    "gym_tasks",
    "learning_untuned",
    "linear_classifier",
    "paper_shape",
    "tasks",
    "token_limit",
    "torch_race",
    "trl_race",
    "trl_race_sft",
}


def machine() -> str:
    name = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    count = len(os.sched_getaffinity(0))
    return f"{count} vCPU{'s' * (count > 1)} of {name[1] if name else platform.machine()}"


def start_mark(name: str) -> str:
    return f"<!-- measured: {name} -->"


def write(name: str, text: str) -> None:
    page = ROOT / TABLES[name].page
    before, rest = page.read_text("utf-8").split(start_mark(name))
    after = rest[rest.index("<!-- end -->") :]
    caption = f"Measured on {machine()} by `bench/figures/measure.py {name}`."
    page.write_text(f"{before}{start_mark(name)}\n\n{text}\n\n{caption}\n\n{after}", "utf-8")


def problems(names: list[str], options: argparse.Namespace) -> list[str]:
    """Lists what is missing for these tables, so that the command doesn't fail after hours."""
    found = [f"there is no table {name}; the tables are {', '.join(TABLES)}" for name in names if name not in TABLES]
    if not options.tina.is_file():
        found.append(f"{options.tina} is missing; run cargo build --release -p tina -p tina-bench")
    if {"throughput", "paper_shape"} & set(names) and not shutil.which(options.llama):
        found.append(f"{options.llama} is missing; --llama names it")
    if TABLES_THAT_NEED_PYTHON & set(names) and not options.python.is_file():
        found.append(f"{options.python} is missing; --python names a Python with bench/peers/requirements.txt")
    for name in filter(TABLES.__contains__, names):
        if start_mark(name) not in (ROOT / TABLES[name].page).read_text("utf-8"):
            found.append(f"{TABLES[name].page} has no place marked {start_mark(name)}")
        missing = [file for file in TABLES[name].datasets if not (options.data / file).exists()]
        found += [f"{options.data / file} is missing; --data names its folder" for file in missing]
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help=f"{', '.join(TABLES)} (default: all)")
    parser.add_argument("--tina", type=Path, default=ROOT / "target/release/tina", help="the program to measure")
    parser.add_argument("--out", type=Path, default=ROOT / "runs/figures", help="folder for the runs")
    parser.add_argument("--data", type=Path, default=Path("data"), help="folder with the datasets of bench/README.md")
    parser.add_argument("--llama", default="llama-batched-bench", help="llama.cpp's benchmark")
    parser.add_argument("--python", type=Path, default=Path("venv/bin/python"), help="a Python that has the baselines")
    options = parser.parse_args()
    names = options.tables or list(TABLES)
    if found := problems(names, options):
        parser.error("\n".join(found))
    llama = Path(shutil.which(options.llama) or options.llama).absolute()
    # Resolving the link would leave the virtual environment.
    python = options.python.absolute()
    os.environ["TINA_PYTHON"] = str(python)
    failed = []
    for name in names:
        folder = (options.out / name).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        experiment = Experiment(options.tina.resolve(), folder, options.data.resolve(), llama, python)
        try:
            text = TABLES[name].measure(experiment)
        except subprocess.CalledProcessError as error:
            print(f"{name}: {error}", file=sys.stderr)
            failed.append(name)
            continue
        write(name, text)
        readme.update()
        print(f"{TABLES[name].page}:\n{text}\n", flush=True)
    if failed:
        sys.exit(f"these tables were left unchanged: {', '.join(failed)}")


if __name__ == "__main__":
    main()
