"""Compares the `code` reward with the harness of HumanEval, for docs/ablations.md.

MBPP has no harness of its own. Like other evaluations, this runs its assertions after the code, in HumanEval's harness.
"""

import json
import re
import subprocess
from dataclasses import dataclass
from typing import Any

from experiments import EXAMPLES, Experiment, read_jsonl
from tables import Table

DATASETS = ("sanitized-mbpp.json", "HumanEval.jsonl")
HARNESS = """
import json, sys
from human_eval.execution import check_correctness
for line in sys.stdin.readlines():
    print(json.dumps(check_correctness(*json.loads(line), timeout=3.0)["result"]), flush=True)
"""
NAMESPACES = ["--unshare-user", "--unshare-pid", "--unshare-net", "--unshare-ipc", "--die-with-parent"]


@dataclass
class Case:
    row: dict[str, Any]
    completion: str


def tina_scores(experiment: Experiment, cases: list[Case]) -> list[dict[str, Any]]:
    lines = [json.dumps({"completion": case.completion, "row": case.row, "tokens": 1}) + "\n" for case in cases]
    command = [str(experiment.tina), "reward", str(EXAMPLES / "mbpp/train.toml"), "--set", "reward.0.partial=false"]
    done = subprocess.run(command, input="".join(lines), check=True, stdout=subprocess.PIPE, text=True)
    return [json.loads(line) for line in done.stdout.splitlines()]


def harness_input(case: Case) -> str:
    """The harness has no extraction, so it gets the first fenced block, or else the whole completion."""
    block = re.search(r"```[^\n]*\n(.*?)(```|\Z)", case.completion, re.DOTALL)
    problem = case.row
    if "test_list" in problem:
        lines = [*problem.get("test_imports", []), problem.get("test_setup_code", ""), *problem["test_list"]]
        problem = {"task_id": 0, "prompt": "", "test": "\n".join([*lines, "check = id"]), "entry_point": "None"}
    return json.dumps([problem, block[1] if block else case.completion]) + "\n"


def harness_results(experiment: Experiment, cases: list[Case]) -> list[str]:
    """Runs the harness in bubblewrap, with nothing but the system and the interpreter to read."""
    folders = ["/usr", "/lib", "/lib64", experiment.python.parents[1], experiment.python.resolve().parents[1]]
    mounts = [str(part) for folder in folders for part in ("--ro-bind-try", folder, folder)]
    sandbox = ["bwrap", *NAMESPACES, "--clearenv", "--tmpfs", "/tmp", "--dev", "/dev", *mounts]
    command = [*sandbox, str(experiment.python), "-c", HARNESS]
    done = subprocess.run(
        command, input="".join(map(harness_input, cases)), check=True, stdout=subprocess.PIPE, text=True
    )
    return [json.loads(line) for line in done.stdout.splitlines()]


def table_row(experiment: Experiment, name: str, cases: list[Case]) -> list[str]:
    """Also prints each disagreement, so that it can be read."""
    scores, results = tina_scores(experiment, cases), harness_results(experiment, cases)
    both = only_tina = only_harness = 0
    for case, score, result in zip(cases, scores, results, strict=True):
        tina_passes, harness_passes = score["rewards"]["code"] == 1, result == "passed"
        both += tina_passes and harness_passes
        only_tina += tina_passes and not harness_passes
        only_harness += harness_passes and not tina_passes
        if tina_passes != harness_passes:
            print(json.dumps([case.row["task_id"], result, score.get("reasons"), case.completion]), flush=True)
    return [name, *(f"{count:,}" for count in (len(cases), both, only_tina, only_harness))]


def measure(experiment: Experiment) -> Table:
    sanitized = json.loads((experiment.data / "sanitized-mbpp.json").read_bytes())
    human_eval = read_jsonl(experiment.data / "HumanEval.jsonl")
    sets = {
        "HumanEval's reference solutions": [Case(row, row["canonical_solution"]) for row in human_eval],
        "Sanitized MBPP's reference solutions": [Case(row, f"```python\n{row['code']}\n```") for row in sanitized],
        "Empty solutions for both": [Case(row, "```python\npass\n```") for row in human_eval + sanitized],
    }
    rows = [table_row(experiment, name, cases) for name, cases in sets.items()]
    head = ["Completions", "Count", "Pass in both", "Only in Tina", "Only in the harness"]
    return Table(head, rows)
