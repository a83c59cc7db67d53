"""Measures the long run of examples/gsm8k, and draws its curve."""

import json
import re
import sqlite3
import statistics
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from curve import Chart, Series
from experiments import EXAMPLES, Experiment, set_options
from gsm8k import paired_gain
from tables import Cell, Table, count, figure, percent

CONFIG = "gsm8k/train.toml"
RUN = "gsm8k-360m"
CHECKOUT = "grade-school-math"
SVAMP = "svamp.jsonl"
SFT_STEPS = 720
# This is far above the limit of training, so that every policy has room to finish.
MAX_TOKENS = 512
PROMPT_SELECTION_PROBLEMS = 200
SVAMP_PROBLEMS = 500
FEW_SHOT_EXAMPLES = 4
ACCURACY_HEAD = ["Model", "Accuracy", "Gain over base", "Gain over SFT", "Tokens", "Truncated"]
NUMBER = re.compile(r"(?:(?<![\w)])-)?\d+(?:,\d{3})*(?:\.\d+)?")


@dataclass
class Policy:
    """An adapter of the run, with the config keys that change its prompt."""

    name: str
    adapter: str
    prompt_keys: dict[str, str]


@dataclass
class Evaluation:
    """The score and the length of each greedy completion, in the order of the problems."""

    scores: list[float]
    lengths: list[int]

    def accuracy(self) -> float:
        return statistics.fmean(self.scores)


def write_data(experiment: Experiment) -> None:
    script = EXAMPLES / "gsm8k/make_data.py"
    subprocess.run([sys.executable, script, experiment.data / CHECKOUT, "--out", experiment.folder], check=True)


def train(experiment: Experiment) -> dict[str, Any]:
    files = {"sft.source": "train", "data.source": "train", "data.held_out_source": "validation"}
    return experiment.train(CONFIG, RUN, {key: experiment.folder / f"{name}.jsonl" for key, name in files.items()})


def ends_with_reference(completion: str, reference: str) -> bool:
    """Returns whether the completion's last number is the reference answer."""
    numbers = NUMBER.findall(completion)
    return bool(numbers) and float(numbers[-1].replace(",", "")) == float(reference)


def evaluate(experiment: Experiment, policy: Policy, suite: Path, limit: int | None = None) -> Evaluation:
    out = experiment.folder / "evals" / f"{suite.stem}-{policy.name}"
    options = ["--suite", str(suite), "--max-tokens", str(MAX_TOKENS), "--out", str(out)]
    if limit is not None:
        options += ["--limit", str(limit)]
    # A JSON string is also a TOML string, so the prompts keep their line breaks and backslashes.
    options += set_options({key: json.dumps(text, ensure_ascii=False) for key, text in policy.prompt_keys.items()})
    experiment.evaluate(RUN, [policy.adapter], options)

    # The policies have different prompts, so `tina eval` can't pair their answers itself.
    select = """SELECT c.correct, c.text, p.gold, length(c.tokens) / 4
                FROM completions c JOIN prompts p USING (group_id) ORDER BY group_id"""
    with closing(sqlite3.connect(out / "run.db")) as journal:
        rows = journal.execute(select).fetchall()

    # The verifier misses some correct answers in prose, which would lower only the base model's accuracy.
    scores, lengths = [], []
    for is_verified, text, reference, length in rows:
        is_finished = length < MAX_TOKENS
        scores.append(float(is_verified or (is_finished and ends_with_reference(text, reference))))
        lengths.append(length)
    return Evaluation(scores, lengths)


def base_policies(experiment: Experiment) -> list[Policy]:
    """Returns the base model with each of the prompts that are tried."""
    lines = (experiment.folder / "train.jsonl").read_bytes().splitlines()[:FEW_SHOT_EXAMPLES]
    examples = [f"Question: {row['problem']}\nSolution:\n{row['solution']}" for row in map(json.loads, lines)]
    boxed = "{question} Work through this in steps, and put the final answer in \\boxed{{}}."
    few_shot = {"data.system_prompt": "\n\n".join(examples), "data.prompt_template": "Question: {question}\nSolution:"}
    return [
        Policy("plain", "base", {}),
        Policy("step-by-step", "base", {"data.prompt_template": "{question}\nSolve this step by step."}),
        Policy("boxed", "base", {"data.prompt_template": boxed}),
        Policy("few-shot", "base", few_shot),
    ]


def best_base_policy(experiment: Experiment) -> Policy:
    """Chooses the base model's prompt on validation problems."""
    validation = experiment.folder / "validation.jsonl"
    policies = base_policies(experiment)
    accuracies = [evaluate(experiment, one, validation, PROMPT_SELECTION_PROBLEMS).accuracy() for one in policies]
    return policies[accuracies.index(max(accuracies))]


def chart(report: dict[str, Any]) -> Chart:
    steps = [evaluation["step"] for evaluation in report["evals"]]
    series = Series("seed 42", steps, [evaluation["accuracy"] for evaluation in report["evals"]])
    return Chart("gsm8k", "validation accuracy", [series], top=0.4, last_sft_step=SFT_STEPS)


def cost_cells(report: dict[str, Any], last_step: int) -> list[Cell]:
    """Returns the hours and the cost of the run up to the end of a step, including earlier evaluations."""
    cost = next(step["cost_usd"] for step in report["steps"] if step["step"] == last_step)
    usd_per_hour = report["cost_usd"] / (report["seconds"] / 3600)
    return [figure("{:.1f}", cost / usd_per_hour), figure("${:.2f}", cost)]


def compared_policies(experiment: Experiment) -> list[Policy]:
    return [best_base_policy(experiment), Policy("sft", str(SFT_STEPS), {}), Policy("grpo", "latest", {})]


def accuracy_rows(policies: list[Policy], evaluations: list[Evaluation]) -> list[list[Cell]]:
    """Returns a row for each policy, with its gains over the base model and over SFT."""
    base, sft, grpo = (evaluation.scores for evaluation in evaluations)
    names = [f"base, {policies[0].name} prompt", "after SFT", "after GRPO"]
    gains: list[list[Cell]] = [
        ["", ""],
        [paired_gain(base, sft), ""],
        [paired_gain(base, grpo), paired_gain(sft, grpo)],
    ]

    rows: list[list[Cell]] = []
    for name, evaluation, gain_cells in zip(names, evaluations, gains, strict=True):
        mean_length = count(statistics.fmean(evaluation.lengths))
        truncated = statistics.fmean(length >= MAX_TOKENS for length in evaluation.lengths)
        rows.append([name, percent(evaluation.accuracy()), *gain_cells, mean_length, percent(truncated)])
    return rows


def measure(experiment: Experiment) -> Table:
    write_data(experiment)
    report = train(experiment)

    policies = compared_policies(experiment)
    evaluations = [evaluate(experiment, policy, experiment.folder / "test.jsonl") for policy in policies]
    costs: list[list[Cell]] = [["", ""], cost_cells(report, SFT_STEPS), cost_cells(report, report["done"])]
    rows = [row + cost for row, cost in zip(accuracy_rows(policies, evaluations), costs, strict=True)]
    return Table([*ACCURACY_HEAD, "Hours", "Cost"], rows, charts=[chart(report)])


def measure_svamp(experiment: Experiment) -> Table:
    """Evaluates the run of `measure` on word problems from another source."""
    experiment = replace(experiment, folder=experiment.folder.with_name("gsm8k_360m"))
    experiment.folder.mkdir(exist_ok=True)
    write_data(experiment)
    train(experiment)

    policies = compared_policies(experiment)
    evaluations = [evaluate(experiment, policy, experiment.data / SVAMP, SVAMP_PROBLEMS) for policy in policies]
    return Table(ACCURACY_HEAD, accuracy_rows(policies, evaluations))
