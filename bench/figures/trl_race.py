"""Races Tina against TRL with bench/race/race.py."""

import json
import os
import re
import statistics
import subprocess
import sys
from dataclasses import dataclass

from experiments import ROOT, Experiment, set_options
from gradient_filter import DATASET, SHORT_RUN
from tables import Cell, Figure, Table, figure

GRPO_SEEDS = (1, 2, 3)
# At its own learning rate, the quickstart is solved within a few steps, and Tina then skips most groups.
ADDITION: dict[str, object] = {"run.steps": 20, "algorithm.prompts_per_step": 4, "learner.lr": 5e-5}
INTENTS = SHORT_RUN | {
    "run.steps": 30,
    "sft.steps": 30,
    "sft.gradient_filter": 0,
    "eval.examples": 100,
    "eval.patience": 0,
}
FILTERED_INTENTS = INTENTS | {"sft.gradient_filter": 0.002}
# Batches of similar length need less padding. docs/benchmarks.md names the other options that were tried.
GROUP_BY_LENGTH = {"train_sampling_strategy": "group_by_length"}
HEAD = ["Task", "Tina", "TRL", "Speedup"]


@dataclass
class Result:
    minutes: float
    accuracy: float

    def cell(self) -> Figure:
        return figure("{:.2f} min, {:.0f} %", self.minutes, 100 * self.accuracy)


def race_output(experiment: Experiment, name: str, config: str, settings: dict[str, object], options: list[str]) -> str:
    """Returns what race.py prints with these options. A finished race isn't run again."""
    record = experiment.folder / f"{name}.txt"
    if not record.exists():
        command = [sys.executable, str(ROOT / "bench/race/race.py"), config, *set_options(settings), *options]
        command += ["--tina", str(experiment.tina), "--python", str(experiment.python), "--out", str(experiment.folder)]
        command += ["--preload", "libtcmalloc_minimal.so.4"]
        record.write_bytes(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return record.read_text()


def arithmetic_note(experiment: Experiment) -> str:
    """Names the arithmetic of the finished races. Each program chooses it for the processor."""
    outputs = "".join(record.read_text() for record in experiment.folder.glob("*.txt"))
    dtypes = sorted(set(re.findall(r"^TRL computes in (\w+)$", outputs, re.MULTILINE)))

    # With this variable, `tina doctor` would also test PyTorch, which is slow.
    variables = {name: value for name, value in os.environ.items() if name != "TINA_PYTHON"}
    doctor = subprocess.run([experiment.tina, "doctor"], env=variables, check=False, stdout=subprocess.PIPE, text=True)
    [kernels] = re.findall(r"kernels: ([\w-]+)", doctor.stdout)
    return f"TRL computes in {' or '.join(dtypes)}, and Tina with its `{kernels}` kernels."


def race(
    experiment: Experiment,
    name: str,
    config: str,
    settings: dict[str, object],
    trl_options: dict[str, str],
    seed: int = 1,
) -> list[Result]:
    """Returns the results of Tina and of TRL. Both follow `settings`, and TRL also gets `trl_options`."""
    options = ["--seeds", str(seed), "--every", str(settings["run.steps"]), "--trl", json.dumps(trl_options)]
    ends = re.findall(r"([\d.]+) min (\d+)%$", race_output(experiment, name, config, settings, options), re.MULTILINE)
    return [Result(float(minutes), int(accuracy) / 100) for minutes, accuracy in ends]


def mean_of(results: tuple[Result, ...]) -> Result:
    minutes = statistics.fmean(result.minutes for result in results)
    return Result(minutes, statistics.fmean(result.accuracy for result in results))


def row(description: str, tina: Result, trl: Result) -> list[Cell]:
    return [description, tina.cell(), trl.cell(), figure("{:.1f}", trl.minutes / tina.minutes)]


def measure(experiment: Experiment) -> Table:
    config = str(ROOT / "deploy/quickstart.toml")
    results = {seed: race(experiment, f"addition-{seed}", config, ADDITION, {}, seed) for seed in GRPO_SEEDS}
    rows = [row(f"seed {seed}", *pair) for seed, pair in results.items()]
    means = [mean_of(program) for program in zip(*results.values(), strict=True)]
    mean_row = row("GRPO on addition, 135M, 20 steps of 4 x 8, three seeds", *means)
    return Table(HEAD, [mean_row, *rows], [arithmetic_note(experiment)])


def measure_sft(experiment: Experiment) -> Table:
    config = str(experiment.folder / "clinc.toml")
    experiment.init(experiment.data / DATASET, config)
    same = race(experiment, "intents", config, INTENTS, {})
    faster = race(experiment, "intents-faster", config, FILTERED_INTENTS, GROUP_BY_LENGTH)
    rows = [
        row("SFT on CLINC150, 135M, 30 steps of 16, one seed", *same),
        row("the same, with a speed option in each program", *faster),
    ]
    return Table(HEAD, rows, [arithmetic_note(experiment)])
