"""Compares Tina with PyTorch and llama.cpp at the width and length of the paper."""

import subprocess

from experiments import ROOT, Experiment
from tables import Cell, Table
from throughput import llama_options, peaks_sentence, peer_cells, results_of

# The title of each workload in the output of `tina-bench cpu`, with its description and its unit.
WORKLOADS = [
    ("training step, 1 x 64+3584, group size 1: seconds", "training step, 64 + 3,584 tokens", "s"),
    ("32 x 64+16, tokens/s: prefill", "prefill, 32 prompts of 64 tokens", "tokens/s"),
    ("1 x 3584+16, tokens/s: prefill", "prefill, 3,584 tokens", "tokens/s"),
    ("32 x 64+16, tokens/s: decode", "decode, 32 sequences", "tokens/s"),
    ("1 x 3584+16, tokens/s: decode", "decode, 1 sequence after 3,584 tokens", "tokens/s"),
    ("attention, 3584 tokens: milliseconds", "one layer's attention, forward and backward", "ms"),
]
RUNS = {"train": 3, "decode": 2}


def measure(experiment: Experiment) -> Table:
    model = experiment.folder / "model"
    if not (model / "tokenizer.json").exists():
        subprocess.run([experiment.python, ROOT / "bench/peers/make_paper_shape.py", model], check=True)
    options = ["--lengths", "paper", "--set", f"model.source={model}"]
    options += ["--peer-model", str(model), "--python", str(experiment.python)]
    options += llama_options(experiment, {"model.source": model})

    output = ""
    for workload, runs in RUNS.items():
        record = experiment.folder / f"{workload}.txt"
        if not record.exists():
            record.write_text(experiment.bench("cpu", "--only", workload, "--runs", str(runs), *options))
        output += record.read_text()

    rows: list[list[Cell]] = []
    for title, description, unit in WORKLOADS:
        peers = results_of(output, title)
        ours = peers.pop("tina")
        torch = {name: result for name, result in peers.items() if name.startswith("torch")}
        llama = {name: result for name, result in peers.items() if name not in torch}
        rows.append([description, ours.cell(unit), *peer_cells(ours, torch, unit), *peer_cells(ours, llama, unit)])
    head = ["Workload", "Tina", "PyTorch", "Speedup", "llama.cpp", "Speedup over llama.cpp"]
    return Table(head, rows, [peaks_sentence((experiment.folder / "train.txt").read_text())])
