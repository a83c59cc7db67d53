"""The stages that run `tina-bench gpu`, and store the tables of its report."""

import json
import re
import shutil
from typing import Any

from experiments import set_options
from race import CONFIG, tina_settings
from stages import Stage, StageError
from tables import Cell, Table, count, figure
from workloads import batches

REPORT = "gpu.json"


def cell(value: Any) -> Cell:
    if isinstance(value, float):
        return figure("{:,.0f}" if abs(value) >= 100 else "{:.3g}", value)
    if isinstance(value, int):
        return count(value)
    # Text such as a grid of `12x1x1` would otherwise be refused as a formatted measurement.
    return "" if value in (None, "") else f"`{value}`"


def save_report(stage: Stage) -> list[str]:
    """Stores the tables that the report has so far, and returns their titles."""
    try:
        tables = json.loads((stage.logs / REPORT).read_bytes())
    except (FileNotFoundError, json.JSONDecodeError):
        # The workbench is writing the file.
        return []

    for title, rows in tables.items():
        columns = list(dict.fromkeys(column for row in rows for column in row))
        cells = [[cell(row.get(column)) for column in columns] for row in rows]
        stage.save(Table(columns, cells), re.sub(r"\W+", "-", title.lower()))
    return list(tables)


def run_bench(stage: Stage, options: list[str]) -> list[str]:
    report = (stage.logs / REPORT).with_suffix(".md")
    try:
        for _ in stage.lines(stage.start([stage.setup.binaries / "tina-bench", "gpu", "--report", report, *options])):
            save_report(stage)
    finally:
        titles = save_report(stage)
    return titles


def run_workbench(stage: Stage) -> None:
    # The report names a model by its path, so this one is short.
    model = f"{stage.setup.shape}.json"
    shutil.copyfile(stage.setup.random_model / "config.json", stage.folder / model)

    # The profiles have stages of their own.
    options = ["--no-profile", *(["--quick"] if stage.setup.is_tiny else ["--model", model])]
    for selection in [["--part", part] for part in stage.setup.parts] or [[]]:
        run_bench(stage, [*options, *selection])


def profile_step(stage: Stage, batch_name: str) -> None:
    settings = tina_settings(stage, batches(stage.setup.shape)[batch_name]) | {"run.steps": 2}
    if "Skipped" in run_bench(stage, ["--part", "profile", "--config", str(CONFIG), *set_options(settings)]):
        raise StageError("the workbench can't profile on this machine")
