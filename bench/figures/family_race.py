"""Races Tina against TRL and Unsloth's CPU backend, on random weights in the shapes of current model families."""

import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from experiments import ROOT, Experiment
from tables import Cell, Table, count, figure, joined

FAMILIES = {"qwen3": "Qwen3-0.6B", "qwen3.5": "Qwen3.5-0.8B", "lfm2": "LFM2-350M", "gemma4": "Gemma 4 E2B, 10 layers"}
PEERS = ("trl", "unsloth")


@dataclass(frozen=True)
class Step:
    prompts: int
    prompt: int
    completion: int


TRAINING = Step(prompts=2, prompt=64, completion=448)


@dataclass(frozen=True)
class Result:
    seconds: float
    peak_mib: float

    @classmethod
    def read(cls, output: str) -> "Result":
        last = json.loads(output.splitlines()[-1])
        return cls(last["seconds"], last["peak_mib"])


def model_of(experiment: Experiment, family: str) -> Path:
    folder = experiment.folder / family
    if not (folder / "tokenizer.json").exists():
        subprocess.run([experiment.python, ROOT / "bench/peers/make_families.py", family, folder], check=True)
    return folder


def time_peer(experiment: Experiment, program: str, model: Path, step: Step) -> Result:
    command = [str(experiment.python), str(ROOT / "bench/peers/time_trainer.py"), program, f"--model={model}"]
    command += [f"--{name}={value}" for name, value in vars(step).items()]
    variables = os.environ | {"LD_PRELOAD": "libtcmalloc_minimal.so.4"}
    variables |= {"HF_HUB_OFFLINE": "1", "UNSLOTH_DISABLE_STATISTICS": "1"}
    done = subprocess.run(command, cwd=experiment.folder, env=variables, check=True, stdout=subprocess.PIPE, text=True)
    return Result.read(done.stdout)


def time_training(experiment: Experiment, model: Path, step: Step) -> Result:
    sizes = {"sequences": step.prompts, "warm-up": step.prompts, "group": 1}
    sizes |= {"prompt": step.prompt, "completion": step.completion}
    options = [f"--{name}={value}" for name, value in sizes.items()]
    return Result.read(experiment.bench("side", "train", *options, "--set", f"model.source={model}"))


def measure_training(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for family, name in FAMILIES.items():
        model = model_of(experiment, family)
        ours = time_training(experiment, model, TRAINING)
        peers = [time_peer(experiment, program, model, TRAINING) for program in PEERS]
        seconds = [figure("{:.1f}", result.seconds) for result in [ours, *peers]]
        speedup = figure("{:.1f}", min(peer.seconds for peer in peers) / ours.seconds)
        memory = joined(figure("{:.1f}", result.peak_mib / 1024) for result in [ours, *peers])
        rows.append([name, *seconds, speedup, memory])
    return Table(["Shape", "Tina (s)", "TRL (s)", "Unsloth (s)", "Speedup over the faster", "Peak GiB of each"], rows)


def measure_turns(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for family, name in FAMILIES.items():
        options = ["--conversations=2", "--prompt=96", "--new=8", f"--set=model.source={model_of(experiment, family)}"]
        result = json.loads(experiment.bench("side", "turns", *options))
        without, cached = (result[engines]["prompt_tokens"] for engines in ("new_engines", "one_engine"))
        rows.append([name, count(without), count(cached), figure("{:.0f}", 100 * cached / without)])
    return Table(["Shape", "Without prefix caching", "With it", "Share (%)"], rows)
