"""Measures what quantized weights cost in log-probs and in the quickstart's accuracy."""

import json
import statistics
from pathlib import Path

from experiments import Experiment
from quickstart import SEEDS
from tables import Cell, Table, figure, percents

DATASET = "gsm8k_test.jsonl"
PROBLEMS = 50
DTYPES = ["q8_0", "q4_0"]
SIZES = ["135M", "360M"]


def write_texts(experiment: Experiment) -> Path:
    lines = (experiment.data / DATASET).read_bytes().splitlines()[:PROBLEMS]
    texts = experiment.folder / "texts.jsonl"
    texts.write_text("".join(json.dumps({"text": json.loads(line)["problem"]}) + "\n" for line in lines), "utf-8")
    return texts


def logprobs(experiment: Experiment, texts: Path, size: str, dtype: str) -> list[float]:
    model = f"hf:HuggingFaceTB/SmolLM2-{size}-Instruct"
    output = experiment.timed("logprobs", str(texts), "--model", model, "--dtype", dtype).output
    return [value for line in output.splitlines() for value in json.loads(line)["logprobs"]]


def quickstart_accuracy(experiment: Experiment, dtype: str, seed: int) -> float:
    settings: dict[str, object] = {"model.dtype": dtype, "run.seed": seed, "eval.before": "false"}
    report = experiment.train("../deploy/quickstart.toml", f"{dtype}-{seed}", settings)
    return float(report["evals"][-1]["accuracy"])


def measure(experiment: Experiment) -> Table:
    texts = write_texts(experiment)
    exact = {size: logprobs(experiment, texts, size, "f32") for size in SIZES}
    rows = []
    for dtype in DTYPES:
        row: list[Cell] = [f"`{dtype}`"]
        for size in SIZES:
            pairs = zip(logprobs(experiment, texts, size, dtype), exact[size], strict=True)
            error = statistics.fmean(abs(quantized - reference) for quantized, reference in pairs)
            row.append(figure("{:.2f}", error))
        row.append(percents(quickstart_accuracy(experiment, dtype, seed) for seed in SEEDS))
        rows.append(row)
    errors = [f"Log-prob error, {size}" for size in SIZES]
    return Table(["`model.dtype`", *errors, "Quickstart's accuracy by seed (%)"], rows)
