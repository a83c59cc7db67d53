"""Measures one step of the quickstart with each size of SmolLM2."""

from experiments import Experiment, set_options
from tables import Cell, Table, figure


def download(experiment: Experiment, source: str) -> None:
    """Loads the model once, so that the timed run doesn't download it."""
    texts = experiment.folder / "texts.jsonl"
    texts.write_text('{"text": "One, two, three."}\n')
    experiment.timed("logprobs", str(texts), "--model", source)


def measure(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for size in ("135M", "360M", "1.7B"):
        name = f"SmolLM2-{size}-Instruct"
        source = f"hf:HuggingFaceTB/{name}"
        download(experiment, source)

        settings = set_options({"run.steps": 1, "model.source": source})
        usage = experiment.timed("up", "quickstart", "--overwrite", "--json", *settings)
        rows.append([name, figure("{:.0f} s", usage.seconds), figure("{:.1f} GB", usage.megabytes / 1000)])
    return Table(["Model", "Total time", "Peak memory"], rows)
