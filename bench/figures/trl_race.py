"""Races Tina against TRL with bench/race/race.py, for docs/performance.md."""

import json
import re
import statistics
import subprocess
import sys
from dataclasses import dataclass

from experiments import ROOT, Experiment, set_options
from gradient_filter import DATASET, SHORT_RUN
from tables import Table

GRPO_SEEDS = (1, 2, 3)
# At its own learning rate, the quickstart is solved within a few steps, and Tina then skips most groups.
ADDITION: dict[str, object] = {"run.steps": 20, "algorithm.prompts_per_step": 4, "learner.lr": 5e-5}
INTENTS = SHORT_RUN | {
    "run.steps": 30,
    "sft.steps": 30,
    "sft.gradient_filter": 0,
    "eval.problems": 100,
    "eval.patience": 0,
}
FILTERED_INTENTS = INTENTS | {"sft.gradient_filter": 0.002}
# Batches of similar length need less padding. docs/performance.md names the other options that were tried.
GROUP_BY_LENGTH = {"train_sampling_strategy": "group_by_length"}
HEAD = ["Task", "Tina", "TRL", "Speedup"]


@dataclass
class Result:
    minutes: float
    accuracy: float

    def __str__(self) -> str:
        return f"{self.minutes:.2f} min, {100 * self.accuracy:.0f} %"


def race_output(experiment: Experiment, name: str, config: str, settings: dict[str, object], options: list[str]) -> str:
    """Returns what race.py prints with these options. A finished race isn't run again."""
    record = experiment.folder / f"{name}.txt"
    if not record.exists():
        command = [sys.executable, str(ROOT / "bench/race/race.py"), config, *set_options(settings), *options]
        command += ["--tina", str(experiment.tina), "--python", str(experiment.python), "--out", str(experiment.folder)]
        command += ["--preload", "libtcmalloc_minimal.so.4"]
        record.write_bytes(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return record.read_text()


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


def row(description: str, tina: Result, trl: Result) -> list[str]:
    return [description, str(tina), str(trl), f"{trl.minutes / tina.minutes:.1f}"]


def measure(experiment: Experiment) -> Table:
    config = str(ROOT / "deploy/quickstart.toml")
    results = {seed: race(experiment, f"addition-{seed}", config, ADDITION, {}, seed) for seed in GRPO_SEEDS}
    rows = [row(f"seed {seed}", *pair) for seed, pair in results.items()]
    means = [mean_of(program) for program in zip(*results.values(), strict=True)]
    return Table(HEAD, [row("GRPO on addition, 135M, 20 steps of 4 x 8, three seeds", *means), *rows])


def measure_sft(experiment: Experiment) -> Table:
    config = str(experiment.folder / "clinc.toml")
    experiment.init(experiment.data / DATASET, config)
    same = race(experiment, "intents", config, INTENTS, {})
    faster = race(experiment, "intents-faster", config, FILTERED_INTENTS, GROUP_BY_LENGTH)
    rows = [
        row("SFT on CLINC150, 135M, 30 steps of 16, one seed", *same),
        row("the same, with a faster option in each program", *faster),
    ]
    return Table(HEAD, rows)
