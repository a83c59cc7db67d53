"""Runs one sweep of eight settings with and without successive halving, for docs/sweeps.md."""

from collections.abc import Sequence

from experiments import Experiment, difference_text, percent, table

CONFIG = "../deploy/quickstart.toml"
VARY: dict[str, Sequence[object]] = {"learner.lr": ["1e-5", "1e-4", "1e-3", "1e-2"], "lora.rank": [4, 16]}
SETTINGS: dict[str, object] = {"run.steps": 27, "eval.before": "false"}


def measure(experiment: Experiment) -> str:
    halved = experiment.sweep([CONFIG], "halved", VARY, SETTINGS, "--halving")
    full = experiment.sweep([CONFIG], "full", VARY, SETTINGS)
    rows = []
    for label, setting in full.items():
        steps = str(halved[label]["runs"][0]["step"])
        result = ["failed", ""] if setting["mean"] is None else [percent(setting["mean"]), difference_text(setting)]
        rows.append([f"`{label}`", *result, steps])
    head = ["Setting", "Accuracy after 27 steps (%)", "Difference to the best", "Steps with halving"]
    with_halving, without = (sum(setting["minutes"] for setting in one.values()) for one in (halved, full))
    return f"{table(head, rows)}\n\nThe runs took {with_halving:.1f} minutes with halving, and {without:.1f} without."
