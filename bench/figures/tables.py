"""Stores each measured table in a JSON file of bench/results, with the build and the machine that it came from.

Measurements are stored as numbers. They are rounded and get their units only when a page is rendered.
"""

import json
import os
import platform
import re
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from curve import Chart, Series

RESULTS = "bench/results"
# This is the name of the emulated GPU.
EMULATOR = "GPU emulator"
STARTS_WITH_NUMBER = re.compile(r"[-+$]?\d")


@dataclass
class Figure:
    """One or more measurements, and the `str.format` template that shows them."""

    values: list[float]
    format: str

    def __post_init__(self) -> None:
        numbers = [value for value in self.values if isinstance(value, int | float)]
        if not len(self.values) == len(numbers) == self.format.count("{"):
            raise ValueError(f"{self.format!r} needs one number for each field, but got {self.values}")

    def __str__(self) -> str:
        return self.format.format(*self.values)


# Plain text is for labels.
Cell = str | Figure


def figure(template: str, *values: float) -> Figure:
    # Nine digits keep the measurement, and drop the noise of floating-point arithmetic.
    return Figure([float(f"{value:.9g}") if isinstance(value, float) else value for value in values], template)


def joined(parts: Iterable[Figure], separator: str = ", ") -> Figure:
    figures = list(parts)
    values = [value for part in figures for value in part.values]
    return Figure(values, separator.join(part.format for part in figures))


def count(value: float) -> Figure:
    return figure("{:,.0f}", value)


def percent(share: float) -> Figure:
    return figure("{:.1f}", 100 * share)


def percents(shares: Iterable[float]) -> Figure:
    return joined(map(percent, shares))


def percent_range(shares: Sequence[float]) -> Figure:
    """Returns the mean, with the lowest and the highest."""
    return figure("{:.1f} ({:.1f} to {:.1f})", 100 * statistics.fmean(shares), 100 * min(shares), 100 * max(shares))


def gain(points: float, low: float, high: float) -> Figure:
    """Returns a difference in points with its interval."""
    return figure("{:+.1f} ({:+.1f} to {:+.1f})", points, low, high)


@dataclass
class Table:
    columns: list[str]
    rows: Sequence[Sequence[Cell]]
    # These sentences hold only for this measurement, so the next one replaces them.
    notes: list[Cell] = field(default_factory=list)
    charts: list[Chart] = field(default_factory=list)

    def __post_init__(self) -> None:
        for row in self.rows:
            if len(row) != len(self.columns):
                raise ValueError(f"the row {row} doesn't fit the columns {self.columns}")
            for cell in row[1:]:
                if isinstance(cell, str) and STARTS_WITH_NUMBER.match(cell):
                    raise ValueError(f"the cell {cell!r} is a number in text; make it with tables.figure")

    def row(self, label: str) -> dict[str, Cell]:
        """Returns the only row whose first cell contains `label`, by column."""
        found = [row for row in self.rows if label in str(row[0])]
        if len(found) != 1:
            raise ValueError(f"{len(found)} of the rows {[row[0] for row in self.rows]} match {label!r}, but one must")
        return dict(zip(self.columns, found[0], strict=True))

    def figure(self, label: str, column: str) -> Figure:
        cell = self.row(label).get(column)
        if isinstance(cell, Figure):
            return cell
        raise ValueError(f"the row {label!r} has no measurement in the column {column!r}")

    def value(self, label: str, column: str) -> float:
        """Returns the first measurement of a cell."""
        return self.figure(label, column).values[0]

    def markdown(self) -> str:
        """Formats the table. Columns in which most cells are figures are aligned to the right."""
        alignments = ["---"]
        for column in range(1, len(self.columns)):
            cells = [row[column] for row in self.rows if row[column]]
            figures = [cell for cell in cells if isinstance(cell, Figure)]
            alignments.append("--:" if 2 * len(figures) > len(cells) else "---")

        lines = [f"| {' | '.join(map(str, cells))} |" for cells in [self.columns, *self.rows]]
        lines.insert(1, f"|{'|'.join(alignments)}|")
        return "\n".join(lines)


@dataclass
class Provenance:
    commit: str
    commit_is: Literal["the one that was built", "the one that recorded the table; the built one is unknown"]
    # This is Cargo's profile, or None if it is unknown.
    profile: str | None
    processor: str
    vcpus: int
    # Only a measurement on a GPU has these: the card with its driver, and the command that measured.
    gpu: str | None = None
    command: str | None = None

    @classmethod
    def on_this_machine(cls, commit: str, profile: str | None) -> "Provenance":
        name = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        processor = name[1] if name else platform.machine()
        return cls(commit, "the one that was built", profile, processor, len(os.sched_getaffinity(0)))

    def machine(self) -> str:
        processor = re.sub(r"\((R|TM)\)| Processor", "", self.processor)
        unit = "vCPU" if self.vcpus == 1 else "vCPUs"
        host = f"{self.vcpus} {unit} of {processor}"
        return f"{self.gpu} with {host}" if self.gpu else host

    def build(self) -> str:
        profile = f"`{self.profile}` profile" if self.profile else "unknown profile"
        verb = "built from" if self.commit_is == "the one that was built" else "recorded in"
        return f"{profile}, {verb} commit {self.commit}"

    def is_exact(self) -> bool:
        """Whether checking out the commit gives the code that was measured."""
        return self.commit_is == "the one that was built" and not self.commit.endswith("-dirty")

    def __str__(self) -> str:
        return f"{self.machine()}, {self.build()}"


@dataclass
class Result:
    provenance: Provenance
    table: Table


def store(root: Path, name: str, result: Result) -> None:
    write(root / RESULTS / f"{name}.json", result)


def write(path: Path, result: Result) -> None:
    fields = []
    for key, value in (asdict(result.provenance) | asdict(result.table)).items():
        if value is None and key in ("gpu", "command"):
            continue
        text = json.dumps(value, ensure_ascii=False)
        # Each item gets a line, so that a diff shows whole rows.
        if value and key in ("rows", "notes", "charts"):
            items = ",\n".join(f"    {json.dumps(item, ensure_ascii=False)}" for item in value)
            text = f"[\n{items}\n  ]"
        fields.append(f'  "{key}": {text}')
    path.write_text("{\n" + ",\n".join(fields) + "\n}\n", "utf-8")


def read_cells(cells: list[Any]) -> list[Cell]:
    return [cell if isinstance(cell, str) else Figure(**cell) for cell in cells]


def load(path: Path) -> Result:
    try:
        fields = json.loads(path.read_bytes())
        charts = []
        for chart in fields.pop("charts"):
            series = [Series(**line) for line in chart.pop("series")]
            charts.append(Chart(series=series, **chart))
        rows = [read_cells(row) for row in fields.pop("rows")]
        table = Table(fields.pop("columns"), rows, read_cells(fields.pop("notes")), charts)
        return Result(Provenance(**fields), table)
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path} is invalid ({error!r}); restore it, or measure it again") from error


def load_all(root: Path) -> dict[str, Result]:
    return {path.stem: load(path) for path in sorted((root / RESULTS).glob("*.json"))}
