"""Stores each measured table in a JSON file of bench/results, with the build and the machine that it came from."""

import json
import os
import platform
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from curve import Chart, Series

RESULTS = "bench/results"


@dataclass
class Table:
    columns: list[str]
    # A cell is text, with the unit and the precision that the figure is reported in.
    rows: list[list[str]]
    # These sentences hold only for this measurement, so the next one replaces them.
    notes: list[str] = field(default_factory=list)
    charts: list[Chart] = field(default_factory=list)

    def __post_init__(self) -> None:
        for row in self.rows:
            if len(row) != len(self.columns):
                raise ValueError(f"the row {row} doesn't fit the columns {self.columns}")

    def row(self, label: str) -> dict[str, str]:
        """Returns the only row whose first cell contains `label`, by column."""
        found = [row for row in self.rows if label in row[0]]
        if len(found) != 1:
            raise ValueError(f"{len(found)} of the rows {[row[0] for row in self.rows]} match {label!r}, but one must")
        return dict(zip(self.columns, found[0], strict=True))

    def markdown(self) -> str:
        """Formats the table. Columns in which most cells begin with a number are aligned to the right."""
        alignments = ["---"]
        for column in range(1, len(self.columns)):
            cells = [row[column] for row in self.rows if row[column]]
            numeric = [cell for cell in cells if re.match(r"[-+$]?\d", cell)]
            alignments.append("--:" if 2 * len(numeric) > len(cells) else "---")

        lines = [f"| {' | '.join(cells)} |" for cells in [self.columns, *self.rows]]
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

    @classmethod
    def on_this_machine(cls, commit: str, profile: str) -> "Provenance":
        name = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        processor = name[1] if name else platform.machine()
        return cls(commit, "the one that was built", profile, processor, len(os.sched_getaffinity(0)))

    def machine(self) -> str:
        processor = re.sub(r"\((R|TM)\)| Processor", "", self.processor)
        unit = "vCPU" if self.vcpus == 1 else "vCPUs"
        return f"{self.vcpus} {unit} of {processor}"

    def build(self) -> str:
        profile = f"`{self.profile}` profile" if self.profile else "unknown profile"
        verb = "built from" if self.commit_is == "the one that was built" else "recorded in"
        return f"{profile}, {verb} commit {self.commit}"


@dataclass
class Result:
    provenance: Provenance
    table: Table


def store(root: Path, name: str, result: Result) -> None:
    text = json.dumps(asdict(result.provenance) | asdict(result.table), indent=2, ensure_ascii=False)
    # Each list of plain values goes on one line, so that a diff shows whole rows.
    flat_list = r'\[\n(?: *["\d-].*\n)+ *\]'
    text = re.sub(flat_list, lambda found: json.dumps(json.loads(found[0]), ensure_ascii=False), text)
    (root / RESULTS / f"{name}.json").write_text(text + "\n", "utf-8")


def load(path: Path) -> Result:
    try:
        fields = json.loads(path.read_bytes())
        charts = []
        for chart in fields.pop("charts"):
            series = [Series(**line) for line in chart.pop("series")]
            charts.append(Chart(series=series, **chart))
        table = Table(fields.pop("columns"), fields.pop("rows"), fields.pop("notes"), charts)
        return Result(Provenance(**fields), table)
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path} is invalid ({error!r}); restore it, or measure it again") from error


def load_all(root: Path) -> dict[str, Result]:
    return {path.stem: load(path) for path in sorted((root / RESULTS).glob("*.json"))}
