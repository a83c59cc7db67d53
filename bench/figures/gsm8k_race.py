"""Races Tina against TRL on GSM8K with the 360M model."""

import re

from experiments import ROOT, Experiment
from tables import Cell, Table, figure
from trl_race import HEAD, arithmetic_note, race_output

DATASET = "gsm8k_train.jsonl"
STEPS = 4
# TRL keeps the activations of four completions at a time. A whole step wouldn't fit into 24 GB.
TRL_PASSES = 8
WITH_KL = 0.04


def measure_betas(experiment: Experiment, kl_betas: list[float]) -> Table:
    config = str(ROOT / "bench/race/gsm8k.toml")
    rows: list[list[Cell]] = []
    for beta in kl_betas:
        settings = {"data.source": experiment.data / DATASET, "run.steps": STEPS, "algorithm.kl_beta": beta}
        output = race_output(experiment, f"kl-{beta}", config, settings, ["--seeds", "1", "--passes", str(TRL_PASSES)])
        tina, trl = map(float, re.findall(r"([\d.]+) min$", output, re.MULTILINE))
        task = f"GRPO on GSM8K, 360M, {STEPS} steps of 4 x 8 {'with' if beta else 'without'} a KL penalty, one seed"
        rows.append([task, figure("{:.1f} min", tina), figure("{:.1f} min", trl), figure("{:.1f}", trl / tina)])
    return Table(HEAD, rows, [arithmetic_note(experiment)])


def measure(experiment: Experiment) -> Table:
    return measure_betas(experiment, [WITH_KL])


def measure_without_kl(experiment: Experiment) -> Table:
    return measure_betas(experiment, [0.0])


def measure_both(experiment: Experiment) -> Table:
    return measure_betas(experiment, [WITH_KL, 0.0])
