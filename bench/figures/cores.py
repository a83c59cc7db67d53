"""Models two runs on many cores, and measures them on this machine's, for docs/benchmarks.md."""

import json

from experiments import EXAMPLES, ROOT, Experiment, set_options
from gsm8k_race import DATASET
from learning_tasks import make_data
from tables import Cell, Table, figure

HEAD = ["Run", "Cores", "Modelled", "With this machine's bandwidth", "Measured"]


def model_run(experiment: Experiment, label: str, arguments: list[str]) -> tuple[list[list[Cell]], str]:
    """Returns the rows of one run, and a sentence on its time and the machine's bandwidth."""
    file = experiment.folder / "cores.json"
    experiment.bench("cores", *arguments, "--json", str(file))
    report = json.loads(file.read_text("utf-8"))
    one_core = report["one_core_seconds"]

    rows: list[list[Cell]] = []
    for row in report["rows"]:
        work, measured = row["work_seconds"], row["measured_seconds"]
        rows.append(
            [
                "" if rows else label,
                figure("{:d}", row["cores"]),
                figure("{:.1f}", work / row["seconds"]),
                figure("{:.1f}", work / row["seconds_with_bandwidth"]),
                figure("{:.1f}", one_core / measured) if measured else "",
            ]
        )
    bandwidth = report["bytes_per_second"] / 1e9
    return rows, f"A step of {label} takes {one_core:.3g} s on one core, and the memory gave {bandwidth:.0f} GB/s."


def measure(experiment: Experiment) -> Table:
    race_settings: dict[str, object] = {"data.source": experiment.data / DATASET, "learner.memory_mb": 9500}
    race = [str(ROOT / "bench/race/gsm8k.toml"), "--steps=1", *set_options(race_settings)]

    folder = experiment.folder / "countdown"
    make_data("countdown", folder)
    data: dict[str, object] = {
        "data.source": folder / "train.jsonl",
        "data.held_out_source": folder / "validation.jsonl",
    }
    countdown = [str(EXAMPLES / "countdown/train.toml"), "--warmup-steps=3", "--steps=10", *set_options(data)]

    race_rows, race_note = model_run(experiment, "GSM8K", race)
    countdown_rows, countdown_note = model_run(experiment, "Countdown", countdown)
    return Table(HEAD, race_rows + countdown_rows, [f"{race_note} {countdown_note}"])
