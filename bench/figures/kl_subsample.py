"""Compares `algorithm.kl_subsample` with the exact KL penalty, for docs/ablations.md."""

from statistics import fmean
from typing import Any

from experiments import ROOT, Experiment
from tables import Table

CONFIG = str(ROOT / "deploy/quickstart.toml")
SEEDS = (1, 2, 3)
STEPS = 24
WINDOW = 8
SHARED: dict[str, object] = {
    "run.steps": STEPS,
    "run.max_steps_without_signal": 0,
    "algorithm.completions_per_prompt": 4,
    "algorithm.kl_beta": 0.04,
    "learner.lr": 1e-4,
    "eval.problems": 0,
}
METHODS: dict[str, dict[str, object]] = {"exact": {}, "quarter": {"algorithm.kl_subsample": 0.25}}


def train(experiment: Experiment, method: str, seed: int) -> list[dict[str, Any]]:
    settings = SHARED | METHODS[method] | {"run.seed": seed}
    return list(experiment.train(CONFIG, f"{method}-{seed}", settings)["steps"])


def final_kl(experiment: Experiment, name: str) -> float:
    """Measures a trained adapter's KL on one large batch, without subsampling."""
    settings = SHARED | {"run.steps": 1, "algorithm.prompts_per_step": 64, "algorithm.kl_reference": "base"}
    settings["lora.init_from"] = experiment.adapter(name)
    return float(experiment.train(CONFIG, f"{name}-final", settings)["steps"][0]["learner"]["kl"])


def curve(values: list[float]) -> str:
    return ", ".join(f"{fmean(values[first : first + WINDOW]):.2f}" for first in range(0, STEPS, WINDOW))


def measure(experiment: Experiment) -> Table:
    rows = []
    for seed in SEEDS:
        for method in METHODS:
            steps = train(experiment, method, seed)
            rewards = curve([step["reward_mean"] for step in steps])
            divergences = curve([step["learner"]["kl"] for step in steps])
            tokens = sum(step["learner"]["tokens_forwarded"] for step in steps)
            final = final_kl(experiment, f"{method}-{seed}")
            rows.append([f"{method}, seed {seed}", rewards, divergences, f"{final:.2f}", f"{tokens:,}"])
    return Table(["KL term", "Reward", "KL", "KL at the end", "Tokens in the learner's passes"], rows)
