"""Runs the paper's configs on emulated GPUs."""

import json
from typing import Any

from experiments import ROOT, Experiment, set_options
from tables import RESULTS, Figure, Table, count, figure, joined, load

DATASET = "deepscaler.jsonl"
PAPER_MODEL = "DeepSeek-R1-Distill-Qwen-1.5B"
TWO_GPUS = "deploy/two-gpus.toml"
RECIPE = "deploy/recipes/open_rs2.toml"
RECIPE_COLUMN = "`open_rs2.toml`, synchronous"
DISTILLATION = "deploy/recipes/distill_justrl.toml"
HOST_WAITS = ["between_passes", "all_gpus_idle", "own_process_busy"]


def data_options(experiment: Experiment) -> list[str]:
    return set_options({"data.source": experiment.data / DATASET, "data.limit": 1000})


def dry_run(experiment: Experiment, name: str, arguments: list[str]) -> dict[str, Any]:
    path = experiment.folder / f"{name}.json"
    if not path.exists():
        text = experiment.bench("dry", *arguments, *data_options(experiment), f"--json={path}")
        path.with_suffix(".txt").write_text(text)
    report: dict[str, Any] = json.loads(path.read_text())
    return report


def summary(report: dict[str, Any]) -> dict[str, Figure]:
    gpus = report["gpus"]

    def per_gpu(field: str, *parts: str) -> Figure:
        return joined((figure("{:.1f}", sum(gpu[field][part] for part in parts)) for gpu in gpus), " / ")

    def of_host(field: str) -> float:
        return sum(process[field] for process in report["processes"])

    return {
        "sampling on each GPU, modelled s": per_gpu("busy_seconds", "sampling"),
        "training on each GPU, modelled s": per_gpu("busy_seconds", "training"),
        "idle time of each GPU, s": per_gpu("wait_seconds", *HOST_WAITS, "other_gpu"),
        "of that, waiting for the host": per_gpu("wait_seconds", *HOST_WAITS),
        "the host's CPU time for an update, s": figure("{:.1f}", of_host("update_cpu_seconds")),
        "peak memory of a GPU, GB": figure("{:.1f}", max(gpu["peak_bytes"] for gpu in gpus) / 1e9),
        "a step, modelled s": figure("{:.1f}", report["step_seconds"]),
        "its forecast, s": figure("{:.1f}", report["forecast"]["step_seconds"]),
        "steps": count(report["run_steps"]),
        "all steps, modelled": figure("{:.1f} hours, ${:.2f}", report["run_hours"], report["run_usd"]),
    }


def measure_cost(experiment: Experiment) -> Table:
    model = f"--model={PAPER_MODEL}"
    pipelined = summary(dry_run(experiment, "two-gpus", [TWO_GPUS, model, "--steps=17", "--kill-rank=1"]))
    recipe = summary(dry_run(experiment, "recipe", [RECIPE, model, "--steps=4"]))
    head = ["Two emulated L40S", RECIPE_COLUMN, "`two-gpus.toml`, pipelined"]
    return Table(head, [[name, recipe[name], pipelined[name]] for name in pipelined])


def measure_distillation_cost(experiment: Experiment) -> Table:
    """Takes the figures of `open_rs2` from the stored table, so measure `gpu_cost` first if it is outdated."""
    # The teacher has the architecture of the policy.
    arguments = [DISTILLATION, f"--model={PAPER_MODEL}", f"--teacher={PAPER_MODEL}", "--steps=4"]
    distillation = summary(dry_run(experiment, "distillation", arguments))

    stored = load(ROOT / RESULTS / "gpu_cost.json")
    recipe = {str(name): cell for name, cell, _ in stored.table.rows}
    rows = [[name, recipe[name], cell] for name, cell in distillation.items()]

    head = ["Two emulated L40S", RECIPE_COLUMN, "`distill_justrl.toml`, synchronous"]
    note = f"The figures of `open_rs2.toml` are those of `gpu_cost`, {stored.provenance.build()}."
    return Table(head, rows, [note])
