"""Measures one step of the quickstart with each size of SmolLM2."""

import json

from experiments import Experiment, set_options, table


def measure(experiment: Experiment) -> str:
    rows = []
    for size in ("135M", "360M", "1.7B"):
        name = f"SmolLM2-{size}-Instruct"
        settings = set_options({"run.steps": 1, "model.source": f"hf:HuggingFaceTB/{name}"})
        usage = experiment.timed("up", "quickstart", "--overwrite", "--json", *settings)
        accuracy = json.loads(usage.output)["accuracy_before"]
        rows.append([name, f"{usage.seconds:.0f} s", f"{usage.megabytes / 1000:.1f} GB", f"{100 * accuracy:.0f} %"])
    return table(["Model", "Total time", "Peak memory", "Accuracy before training"], rows)
