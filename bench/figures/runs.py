"""Starts and reads the Tina runs of an experiment. Finished runs and evaluations are reused, so an experiment resumes."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def set_options(settings: dict[str, object]) -> list[str]:
    return [part for key, value in settings.items() for part in ("--set", f"{key}={value}")]


def percent(share: float) -> str:
    return f"{100 * share:.1f}"


@dataclass
class Experiment:
    tina: Path
    folder: Path

    def json_of(self, *arguments: str) -> dict[str, Any]:
        done = subprocess.run([self.tina, *arguments, "--json"], cwd=self.folder, check=True, stdout=subprocess.PIPE)
        result: dict[str, Any] = json.loads(done.stdout)
        return result

    def report(self, name: str) -> dict[str, Any]:
        return self.json_of("run", "report", f"runs/{name}")

    def train(self, config: str, name: str, settings: dict[str, object]) -> dict[str, Any]:
        """Trains a run of an example's config to its end, and returns the run's report."""
        if not (self.folder / "runs" / name).exists() or self.report(name)["state"] != "finished":
            options = set_options({"run.name": name, **settings})
            self.json_of("up", str(EXAMPLES / config), "--resume-or-start", *options)
        return self.report(name)

    def evaluate(self, name: str, adapters: list[str], options: list[str]) -> dict[str, Any]:
        return self.json_of("eval", f"runs/{name}", "--adapter", ",".join(adapters), *options)

    def adapter(self, name: str) -> str:
        return str(self.folder / "runs" / name / "adapters/latest")
