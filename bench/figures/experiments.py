"""Starts, times and reads the Tina commands of an experiment. Finished runs and evaluations are reused."""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tables import RESULTS, Figure, gain

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
ASDIV = "asdiv.jsonl"
# The limit of training can truncate a base model's correct answers, so baselines get this one.
BASELINE_MAX_TOKENS = 200
PROFILE_BY_FOLDER = {"debug": "dev", "debugging": "debugging", "release": "release", "dist": "dist"}


def current_commit() -> str:
    """Names the checkout's commit. The files that measuring rewrites don't make it dirty."""
    written = [f":!{path}" for path in (RESULTS, "docs", "README.md", ".ci/nightly-results.csv")]
    changes = subprocess.check_output(["git", "diff", "--name-only", "HEAD", "--", *written], cwd=ROOT)
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, text=True).strip()
    return f"{commit}-dirty" if changes else commit


def set_options(settings: dict[str, object]) -> list[str]:
    return [part for key, value in settings.items() for part in ("--set", f"{key}={value}")]


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


def majority_accuracy(folder: Path, correct_answers: Callable[[dict[str, Any]], list[str]]) -> float:
    """Returns the accuracy on test.jsonl of always giving the answer that is most often correct in train.jsonl."""
    counts = Counter(answer for row in read_jsonl(folder / "train.jsonl") for answer in correct_answers(row))
    [(best, _)] = counts.most_common(1)
    test = read_jsonl(folder / "test.jsonl")
    return sum(best in correct_answers(row) for row in test) / len(test)


def reported_gain(difference: dict[str, float]) -> Figure:
    """Converts a difference that Tina reports, with its interval, to points."""
    return gain(100 * difference["value"], 100 * difference["low"], 100 * difference["high"])


def metric_of(evaluation: dict[str, Any], name: str) -> float:
    values = {metric["name"]: metric["value"] for metric in evaluation["metrics"]}
    return float(evaluation["accuracy"] if name == "accuracy" else values[name])


def output_of_check(command: list[str], environment: dict[str, str] | None = None) -> str:
    """Runs a check of this repository and returns its output. The output is also shown, since it explains a failure."""
    variables = {**os.environ, **(environment or {})}
    done = subprocess.run(command, cwd=ROOT, env=variables, check=False, stdout=subprocess.PIPE, text=True)
    print(done.stdout, file=sys.stderr)
    done.check_returncode()
    return done.stdout


@dataclass
class Usage:
    """What a command printed, its wall time, and the peak resident memory of its largest process."""

    output: str
    seconds: float
    megabytes: float


@dataclass
class Experiment:
    tina: Path
    folder: Path
    # The folder with the public datasets that bench/README.md lists.
    data: Path
    # llama.cpp's llama-batched-bench.
    llama: Path
    # A Python with the packages of bench/peers/requirements.txt.
    python: Path

    def timed(self, *arguments: str) -> Usage:
        began = time.monotonic()
        process = subprocess.Popen([self.tina, *arguments], cwd=self.folder, stdout=subprocess.PIPE)
        assert process.stdout
        output = process.stdout.read().decode()
        _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), process.args)
        return Usage(output, time.monotonic() - began, usage.ru_maxrss * 1024 / 1e6)

    def init(self, dataset: Path, config: str, tools: str | None = None) -> Usage:
        """Writes a config with `tina init`. `tools` names a file in the data folder."""
        tool_options = ["--tools", str(self.data / tools)] if tools else []
        return self.timed("init", str(dataset), *tool_options, "--out", config, "--overwrite")

    def bench(self, *arguments: str) -> str:
        """Runs `tina-bench`, which is built next to `tina`, and returns its output."""
        command = [str(self.tina.with_name("tina-bench")), *arguments]
        return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout

    def json_of(self, *arguments: str) -> dict[str, Any]:
        done = subprocess.run([self.tina, *arguments, "--json"], cwd=self.folder, check=True, stdout=subprocess.PIPE)
        result: dict[str, Any] = json.loads(done.stdout)
        return result

    def report(self, name: str) -> dict[str, Any]:
        return self.json_of("run", "report", f"runs/{name}")

    def train(self, config: str, name: str, settings: dict[str, object], fork_of: str | None = None) -> dict[str, Any]:
        """Trains a run of an example's config to its end, and returns the run's report."""
        exists = (self.folder / "runs" / name).exists()
        if not exists or self.report(name)["state"] != "finished":
            start = ["--from", fork_of] if fork_of and not exists else ["--resume-or-start"]
            self.json_of("up", str(EXAMPLES / config), *start, *set_options({"run.name": name, **settings}))
        return self.report(name)

    def evaluate_base(self, config: str, name: str, settings: dict[str, object]) -> dict[str, Any]:
        """Returns the evaluation before the smallest possible run. Only a run scores with its config's own reward."""
        smallest: dict[str, object] = {
            "run.steps": 1,
            "algorithm.prompts_per_step": 1,
            "learner.warmup_steps": 0,
            "eval.before": "true",
            "eval.after": "false",
        }
        evaluation: dict[str, Any] = self.train(config, name, settings | smallest)["evals"][0]
        return evaluation

    def evaluate_baseline(self, config: str, name: str, settings: dict[str, object]) -> dict[str, Any]:
        """Evaluates the base model with room to finish."""
        return self.evaluate_base(config, name, settings | {"eval.max_tokens": BASELINE_MAX_TOKENS})

    def sweep(
        self, configs: list[str], name: str, vary: dict[str, Sequence[object]], settings: dict[str, object]
    ) -> dict[str, dict[str, Any]]:
        """Runs `tina sweep` on examples' configs, and returns each setting's result by its label, the best first."""
        axes = [f"--vary={key}={','.join(map(str, values))}" for key, values in vary.items()]
        paths = [str(EXAMPLES / config) for config in configs]
        command = [str(self.tina), "sweep", *paths, "--name", name, *axes, *set_options(settings), "--json"]
        done = subprocess.run(command, cwd=self.folder, check=False, stdout=subprocess.PIPE)
        # A run that diverges and fails is a result, too. Its setting has no mean.
        if not done.stdout:
            done.check_returncode()
        result = json.loads(done.stdout)
        return {setting["label"]: setting for setting in result["settings"]}

    def evaluate(self, name: str, adapters: list[str], options: list[str]) -> dict[str, Any]:
        return self.json_of("eval", f"runs/{name}", "--adapter", ",".join(adapters), *options)

    def adapter(self, name: str) -> str:
        return str(self.folder / "runs" / name / "adapters/latest")
