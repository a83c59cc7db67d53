"""Measures one step of the quickstart with each size of SmolLM2."""


from experiments import Experiment, set_options
from tables import Table


def measure(experiment: Experiment) -> Table:
    rows = []
    for size in ("135M", "360M", "1.7B"):
        name = f"SmolLM2-{size}-Instruct"
        settings = set_options({"run.steps": 1, "model.source": f"hf:HuggingFaceTB/{name}"})
        usage = experiment.timed("up", "quickstart", "--overwrite", "--json", *settings)
        rows.append([name, f"{usage.seconds:.0f} s", f"{usage.megabytes / 1000:.1f} GB"])
    return Table(["Model", "Total time", "Peak memory"], rows)
