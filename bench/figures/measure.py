#!/usr/bin/env python3
"""Measures tables on this machine, stores each in bench/results/NAME.json, and renders the pages.

Finished training runs and evaluations in the output folder are reused, so the same command resumes after an
interruption. `--page` also skips the tables that it has finished.
"""

import argparse
import ctypes.util
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import ablations
import after_sft
import baselines
import cores
import dips
import distillation
import dry_runs
import family_race
import gradient_filter
import gsm8k
import gsm8k_360m
import gsm8k_race
import gym_tasks
import layouts
import learning
import letters_longer
import long_sums
import long_sums_controls
import mbpp
import models
import paper_shape
import pipelining
import quantization
import quickstart
import recipe
import render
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
from experiments import ASDIV, PROFILE_BY_FOLDER, ROOT, Experiment, current_commit
from tables import Provenance, Result, Table, load_all, store


@dataclass
class Benchmark:
    measure: Callable[[Experiment], Table]
    datasets: tuple[str, ...] = ()


# The quick ones come first.
TABLES = {
    "linear_classifier": Benchmark(baselines.measure_linear_classifier, baselines.INTENT_DATASETS),
    "coordinator": Benchmark(throughput.measure_coordinator),
    "throughput": Benchmark(throughput.measure),
    "speculation": Benchmark(speculation.measure, (speculation.DATASET,)),
    "models": Benchmark(models.measure),
    "quickstart": Benchmark(quickstart.measure),
    "optimizers": Benchmark(quickstart.measure_optimizers),
    "layouts": Benchmark(layouts.measure),
    "workers": Benchmark(scaling.measure_workers),
    "pipelining": Benchmark(pipelining.measure_speed, (pipelining.SPEED_DATASET,)),
    "quantization": Benchmark(quantization.measure, (quantization.DATASET,)),
    "verifier": Benchmark(verifier.measure, (verifier.FOLDER,)),
    "token_limit": Benchmark(token_limit.measure),
    "small_datasets": Benchmark(
        sft_runs.measure_small_datasets,
        ("intents150.csv", "intents150_test.csv", "receipts.jsonl"),
    ),
    "word_problems": Benchmark(ablations.measure_word_problems, (ASDIV,)),
    "cores": Benchmark(cores.measure, (gsm8k_race.DATASET,)),
    "trl_replay": Benchmark(trl_replay.measure),
    "gpu_cost": Benchmark(dry_runs.measure_cost, (dry_runs.DATASET,)),
    "distillation_cost": Benchmark(dry_runs.measure_distillation_cost, (dry_runs.DATASET,)),
    "paper_shape": Benchmark(paper_shape.measure),
    "gsm8k_race": Benchmark(gsm8k_race.measure, (gsm8k_race.DATASET,)),
    "gsm8k_race_without_kl": Benchmark(gsm8k_race.measure_without_kl, (gsm8k_race.DATASET,)),
    "paper_shape_amx": Benchmark(paper_shape.measure),
    "gsm8k_race_amx": Benchmark(gsm8k_race.measure_both, (gsm8k_race.DATASET,)),
    "trl_race": Benchmark(trl_race.measure),
    "trl_race_sft": Benchmark(trl_race.measure_sft, (gradient_filter.DATASET,)),
    "family_turns": Benchmark(family_race.measure_turns),
    "family_training": Benchmark(family_race.measure_training),
    "family_grpo": Benchmark(family_race.measure_grpo),
    "torch_race": Benchmark(torch_race.measure),
    "gradient_filter": Benchmark(gradient_filter.measure, (gradient_filter.DATASET,)),
    "tasks": Benchmark(tasks.measure, tasks.DATASETS),
    "recipe": Benchmark(recipe.measure, recipe.DATASETS),
    "after_sft": Benchmark(after_sft.measure, after_sft.DATASETS),
    "sft": Benchmark(sft_runs.measure, sft_runs.DATASETS),
    "long_sums": Benchmark(long_sums.measure),
    "long_sums_controls": Benchmark(long_sums_controls.measure),
    "staleness": Benchmark(pipelining.measure_learning, (ASDIV,)),
    "dips": Benchmark(dips.measure),
    "gym_tasks": Benchmark(gym_tasks.measure),
    "mbpp": Benchmark(mbpp.measure, (mbpp.DATASET,)),
    "learning_untuned": Benchmark(learning.measure_untuned),
    "learning": Benchmark(learning.measure, (ASDIV,)),
    "distillation": Benchmark(distillation.measure, (ASDIV,)),
    "letters_longer": Benchmark(letters_longer.measure),
    "ranks": Benchmark(ablations.measure_ranks, (ASDIV,)),
    "ablations": Benchmark(ablations.measure_controls, (ASDIV,)),
    "gsm8k": Benchmark(gsm8k.measure, ("gsm8k_train.jsonl", "gsm8k_test.jsonl")),
    "gsm8k_360m": Benchmark(gsm8k_360m.measure, (gsm8k_360m.CHECKOUT,)),
    "svamp": Benchmark(gsm8k_360m.measure_svamp, (gsm8k_360m.CHECKOUT, gsm8k_360m.SVAMP)),
}
RACES = {"gsm8k_race", "gsm8k_race_amx", "gsm8k_race_without_kl", "torch_race", "trl_race", "trl_race_sft"}
RACES |= {"family_grpo", "family_training"}
TABLES_THAT_NEED_PYTHON = RACES | {
    "family_turns",
    "gym_tasks",
    "learning_untuned",
    "linear_classifier",
    "paper_shape",
    "paper_shape_amx",
    "tasks",
    "token_limit",
    "trl_replay",
}
# The text around these tables describes a processor without AMX.
TABLES_WITHOUT_AMX = {"paper_shape", "throughput"}
# These run tests of the checkout, whatever --tina names.
TABLES_OF_THE_CHECKOUT = {"layouts", "verifier"}


def record(name: str, table: Table, provenance: Provenance, root: Path = ROOT) -> None:
    """Stores a result, and renders the pages that show it."""
    store(root, name, Result(provenance, table))
    render.update(root)


def claim_folder(folder: Path, provenance: Provenance) -> None:
    """Refuses runs of another build or machine, which would be reused and then credited to this one."""
    note = folder / "provenance.txt"
    description = str(provenance)
    if not any(folder.glob("*/*")):
        folder.mkdir(parents=True, exist_ok=True)
        note.write_text(description)
        return

    origin = note.read_text() if note.exists() else "an unknown build"
    if origin != description:
        sys.exit(f"{folder} has runs from {origin}. Use an empty --out, or --commit if the binary is still that one.")


def has_amx() -> bool:
    processor = Path("/proc/cpuinfo")
    return processor.exists() and "amx_bf16" in processor.read_text() and os.environ.get("TINA_CPU", "") in ("", "amx")


def suits_processor(name: str) -> bool:
    """Whether this processor computes in the arithmetic that the text around a table names."""
    if name.endswith("_amx"):
        return has_amx()
    return name not in TABLES_WITHOUT_AMX or not has_amx()


def problems(names: list[str], options: argparse.Namespace) -> list[str]:
    """Lists what is missing for these tables, so that the command doesn't fail after hours."""
    found = [f"there is no table {name}; the tables are {', '.join(TABLES)}" for name in names if name not in TABLES]
    if not options.tina.is_file():
        found.append(f"{options.tina} is missing; run cargo build --release -p tina -p tina-bench")
    if options.profile is None:
        found.append(f"the folder of {options.tina} doesn't tell its Cargo profile; --profile names it")
    if {"throughput", "paper_shape", "paper_shape_amx"} & set(names) and not shutil.which(options.llama):
        found.append(f"{options.llama} is missing; --llama names it")
    if TABLES_THAT_NEED_PYTHON & set(names) and not options.python.is_file():
        found.append(f"{options.python} is missing; --python names a Python with bench/peers/requirements.txt")
    # The loader only warns about a missing library, and PyTorch would then be slower than it can be.
    if RACES & set(names) and not ctypes.util.find_library("tcmalloc_minimal"):
        found.append("tcmalloc is missing; on Debian, install libtcmalloc-minimal4")
    needed = "without AMX, or TINA_CPU=avx512" if has_amx() else "with AMX, and TINA_CPU unset"
    found += [f"{name} needs a processor {needed}" for name in names if not suits_processor(name)]
    for name in filter(TABLES.__contains__, names):
        missing = [file for file in TABLES[name].datasets if not (options.data / file).exists()]
        found += [f"{options.data / file} is missing; --data names its folder" for file in missing]
    return found


def unfinished(names: list[str], provenance: Provenance, root: Path = ROOT) -> list[str]:
    """Leaves out the tables whose stored result is already from this build and machine."""
    finished = {name for name, result in load_all(root).items() if result.provenance == provenance}
    return [name for name in names if name not in finished]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help=f"{', '.join(TABLES)} (default: all)")
    parser.add_argument("--page", action="store_true", help=f"measure the tables of {render.BENCHMARKS}")
    parser.add_argument("--tina", type=Path, default=ROOT / "target/release/tina", help="the program to measure")
    parser.add_argument("--commit", help="the commit that --tina was built from (default: the checkout's)")
    parser.add_argument("--profile", help="the Cargo profile of --tina (default: from the name of its folder)")
    parser.add_argument("--out", type=Path, default=ROOT / "runs/figures", help="folder for the runs")
    parser.add_argument("--data", type=Path, default=Path("data"), help="folder with the datasets of bench/README.md")
    parser.add_argument("--llama", default="llama-batched-bench", help="llama.cpp's benchmark")
    parser.add_argument("--python", type=Path, default=Path("venv/bin/python"), help="a Python that has the baselines")
    options = parser.parse_args()
    if options.page and options.tables:
        parser.error("--page chooses the tables, so name none")

    options.profile = options.profile or PROFILE_BY_FOLDER.get(options.tina.resolve().parent.name)
    if options.page:
        options.tables = render.page_tables(ROOT)
    elif not options.tables:
        options.tables = list(filter(suits_processor, TABLES))
    if found := problems(options.tables, options):
        parser.error("\n".join(found))
    return options


def main() -> None:
    options = parse_options()
    provenance = Provenance.on_this_machine(options.commit or current_commit(), options.profile)
    claim_folder(options.out, provenance)
    names = unfinished(options.tables, provenance) if options.page else options.tables
    print(f"Tables to measure ({provenance}): {', '.join(names) or 'none'}", flush=True)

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
            table = TABLES[name].measure(experiment)
        except subprocess.CalledProcessError as error:
            print(f"{name}: {error}", file=sys.stderr)
            failed.append(name)
            continue

        print(f"{name}:\n{table.markdown()}\n", flush=True)
        if name in TABLES_OF_THE_CHECKOUT:
            record(name, table, replace(provenance, commit=current_commit(), profile="dev"))
        else:
            record(name, table, provenance)
    if failed:
        sys.exit(f"these tables were left unchanged: {', '.join(failed)}")


if __name__ == "__main__":
    main()
