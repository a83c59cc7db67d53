"""Builds Tina from scratch in both profiles, and runs each binary, for docs/installation.md."""

import resource
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path

from experiments import ROOT, Experiment, table

DATASET = "intents150.csv"
# Each profile has its folder in the target directory.
PROFILES = {"dev": "debug", "release": "release"}
QUANTITIES = [
    "CPU time of a first build",
    "size of the binary",
    "`tina up quickstart`",
    "`tina init` on CLINC150's 7,500 rows",
]


def cpu_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def column(experiment: Experiment, profile: str, scratch: Path) -> list[str]:
    before = cpu_seconds_of_children()
    subprocess.run(["cargo", "build", "--profile", profile, "--target-dir", scratch], cwd=ROOT, check=True)
    minutes = (cpu_seconds_of_children() - before) / 60
    built = replace(experiment, tina=scratch / PROFILES[profile] / "tina")
    quickstart = built.timed("up", "quickstart", "--overwrite")
    empty_cache = {"TINA_CACHE": str(scratch / "cache")}
    init = built.timed("init", str(experiment.data / DATASET), "--overwrite", environment=empty_cache)
    megabytes = built.tina.stat().st_size / 1e6
    return [f"{minutes:.0f} min", f"{megabytes:.0f} MB", f"{quickstart.seconds:.0f} s", f"{init.seconds:.1f} s"]


def measure(experiment: Experiment) -> str:
    columns = []
    for profile in PROFILES:
        with tempfile.TemporaryDirectory(dir=experiment.folder) as scratch:
            columns.append(column(experiment, profile, Path(scratch)))
    rows = [list(cells) for cells in zip(QUANTITIES, *columns, strict=True)]
    return table(["", *(f"`{profile}`" for profile in PROFILES)], rows)
