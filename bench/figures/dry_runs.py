"""Runs the paper's configs on emulated GPUs, and compares the forecast, for docs/paper.md and docs/dry-run.md."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from experiments import ROOT, Experiment, set_options
from tables import RESULTS, Table, load

DATASET = "deepscaler.jsonl"
PAPER_MODEL = "DeepSeek-R1-Distill-Qwen-1.5B"
TWO_GPUS = "deploy/two-gpus.toml"
RECIPE = "deploy/recipes/open_rs2.toml"
RECIPE_COLUMN = "`open_rs2.toml`, synchronous"
DISTILLATION = "deploy/recipes/distill_justrl.toml"
FORECAST_CASES = [("Qwen2.5-0.5B", "L40S"), (PAPER_MODEL, "L40S"), (PAPER_MODEL, "H100")]
CONCURRENT_RUNS = 2
STALENESSES = [0, 4]
MAX_ERROR = 0.15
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


def summary(report: dict[str, Any]) -> dict[str, str]:
    gpus = report["gpus"]

    def per_gpu(field: str, *parts: str) -> str:
        return " / ".join(f"{sum(gpu[field][part] for part in parts):.1f}" for gpu in gpus)

    def of_host(field: str) -> float:
        return sum(process[field] for process in report["processes"])

    return {
        "sampling on each GPU, modelled s": per_gpu("busy_seconds", "sampling"),
        "training on each GPU, modelled s": per_gpu("busy_seconds", "training"),
        "idle time of each GPU, s": per_gpu("wait_seconds", *HOST_WAITS, "other_gpu"),
        "of that, waiting for the host": per_gpu("wait_seconds", *HOST_WAITS),
        "the host's CPU time for an update, s": f"{of_host('update_cpu_seconds'):.1f}",
        "peak memory of a GPU, GB": f"{max(gpu['peak_bytes'] for gpu in gpus) / 1e9:.1f}",
        "a step, modelled s": f"{report['step_seconds']:.1f}",
        "its forecast, s": f"{report['forecast']['step_seconds']:.1f}",
        f"{report['run_steps']} steps, modelled": f"{report['run_hours']:.1f} hours, ${report['run_usd']:.2f}",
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
    *per_step, (steps, cost) = summary(dry_run(experiment, "distillation", arguments)).items()

    stored = load(ROOT / RESULTS / "gpu_cost.json")
    rows = [[name, stored.table.row(name)[RECIPE_COLUMN], value] for name, value in per_step]
    recipe_steps, recipe_cost, _ = stored.table.rows[-1]
    rows.append(["steps", recipe_steps.split()[0], steps.split()[0]])
    rows.append(["all steps, modelled", recipe_cost, cost])

    head = ["Two emulated L40S", RECIPE_COLUMN, "`distill_justrl.toml`, synchronous"]
    note = f"The figures of `open_rs2.toml` are those of `gpu_cost`, {stored.provenance.build()}."
    return Table(head, rows, [note])


def compare(experiment: Experiment, model: str, card: str, staleness: int) -> tuple[float, float]:
    """Returns the busier GPU's seconds per step in the dry run, and in the forecast.

    The waits for the host are left out, so the machine needn't be idle. Heavy load can still shift a
    pipeline's bursts out of the measured steps.
    """
    arguments = [TWO_GPUS, f"--model={model}", f"--gpu={card}", f"--set=algorithm.max_staleness={staleness}"]
    report = dry_run(experiment, f"{model}-{card}-{staleness}", arguments)
    busy = max(sum(gpu["busy_seconds"].values()) for gpu in report["gpus"])
    forecast = report["forecast"]
    return busy, forecast["sampling_seconds"] + forecast["training_seconds"]


def measure_forecast(experiment: Experiment) -> Table:
    results = {}
    with ThreadPoolExecutor(CONCURRENT_RUNS) as pool:
        for model, card in FORECAST_CASES:
            for staleness in STALENESSES:
                results[model, card, staleness] = pool.submit(compare, experiment, model, card, staleness)

    rows = []
    errors = []
    for model, card in FORECAST_CASES:
        cells = [f"{model} on two {card}"]
        for staleness in STALENESSES:
            seconds, forecast = results[model, card, staleness].result()
            error = forecast / seconds - 1
            errors.append(abs(error))
            cells += [f"{seconds:.1f}", f"{forecast:.1f} ({100 * error:+.0f} %)"]
        rows.append(cells)

    head = ["Modelled GPU seconds per step", "Synchronous: dry run", "Forecast", "Staleness 4: dry run", "Forecast"]
    table = Table(head, rows)
    if max(errors) > MAX_ERROR:
        print(table.markdown(), file=sys.stderr)
        sys.exit(f"the forecast is off by more than {MAX_ERROR:.0%}; the reports are in {experiment.folder}")
    return table
