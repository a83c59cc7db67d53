"""Races the PyTorch backend against TRL on the quickstart."""

from experiments import ROOT, Experiment
from tables import Table
from trl_race import race, row

ON_TORCH: dict[str, object] = {
    "run.steps": 6,
    "learner.device": "torch:cpu",
    "rollout.workers": '[{device="torch:cpu"}]',
}


def measure(experiment: Experiment) -> Table:
    results = race(experiment, "quickstart", str(ROOT / "deploy/quickstart.toml"), ON_TORCH, {})
    rows = [row("GRPO on addition, 6 steps of 8 x 8", *results)]
    return Table(["Task", "Tina on `torch:cpu`", "TRL", "Speedup"], rows)
