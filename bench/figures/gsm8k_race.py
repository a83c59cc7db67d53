"""Races Tina against TRL on GSM8K with the 360M model, for docs/performance.md."""

import re

from experiments import ROOT, Experiment
from tables import Table
from trl_race import HEAD, race_output

DATASET = "gsm8k_train.jsonl"
STEPS = 4
# TRL keeps the activations of four completions at a time. A whole step wouldn't fit into 24 GB.
TRL_PASSES = 8
KL_BETAS = {"with a KL penalty": 0.04, "without a KL penalty": 0.0}


def measure(experiment: Experiment) -> Table:
    config = str(ROOT / "bench/race/gsm8k.toml")
    rows = []
    for description, beta in KL_BETAS.items():
        settings = {"data.source": experiment.data / DATASET, "run.steps": STEPS, "algorithm.kl_beta": beta}
        output = race_output(experiment, f"kl-{beta}", config, settings, ["--seeds", "1", "--passes", str(TRL_PASSES)])
        tina, trl = map(float, re.findall(r"([\d.]+) min$", output, re.MULTILINE))
        task = f"GRPO on GSM8K, 360M, {STEPS} steps of 4 x 8 {description}, one seed"
        rows.append([task, f"{tina:.1f} min", f"{trl:.1f} min", f"{trl / tina:.1f}"])
    return Table(HEAD, rows)
