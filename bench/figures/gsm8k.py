"""Measures GRPO on GSM8K, at the training's token limit and at a generous one."""

import json
import math
import sqlite3
import statistics
import struct
import subprocess
from contextlib import closing
from dataclasses import dataclass

from experiments import EXAMPLES, Experiment, set_options
from tables import Cell, Figure, Table, count, gain, joined, percent

CONFIG = "gsm8k.toml"
TEST_PROBLEMS = 500
TRAINING_LIMIT, GENEROUS_LIMIT = 256, 640


@dataclass
class Completion:
    prompt: str
    reference: str
    text: str
    tokens: tuple[int, ...]


def sample(experiment: Experiment, adapter: str, settings: list[str]) -> list[Completion]:
    """Returns an adapter's greedy completions of the test problems, at the generous limit."""
    suite = ["--suite", str(experiment.data / "gsm8k_test.jsonl"), "--limit", str(TEST_PROBLEMS), "--prompt", "config"]
    greedy = ["--temperature", "0", "--max-tokens", str(GENEROUS_LIMIT)]
    command = ["eval", str(EXAMPLES / CONFIG), *settings, *suite, *greedy]
    experiment.json_of(*command, "--adapter", adapter, "--out", adapter)
    select = """SELECT p.text, p.gold, c.text, c.tokens
                FROM completions c JOIN prompts p USING (group_id) ORDER BY group_id"""
    with closing(sqlite3.connect(experiment.folder / adapter / "run.db")) as journal:
        rows = journal.execute(select).fetchall()
    return [
        Completion(prompt, reference, text, struct.unpack(f"<{len(ids) // 4}I", ids))
        for prompt, reference, text, ids in rows
    ]


def score(experiment: Experiment, completions: list[Completion], limit: int, settings: list[str]) -> list[float]:
    """Scores the first `limit` tokens of each completion, which are what greedy decoding gives at that limit."""
    tokenizer = json.loads((experiment.folder / "runs/gsm8k/tokenizer.json").read_bytes())
    # In a byte-level vocabulary, each character of a token stands for one byte.
    sizes = {number: len(token) for token, number in tokenizer["model"]["vocab"].items()}
    lines = []
    for one in completions:
        start = one.text.encode()[: sum(sizes[token] for token in one.tokens[:limit])].decode(errors="ignore")
        is_truncated = len(one.tokens) > limit
        line = {"prompt": one.prompt, "completion": start, "reference": one.reference, "truncated": is_truncated}
        lines.append(json.dumps(line))
    command = [str(experiment.tina), "reward", str(EXAMPLES / CONFIG), *settings]
    scored = subprocess.run(command, input="\n".join(lines), check=True, stdout=subprocess.PIPE, text=True)
    return [float(json.loads(line)["correct"]) for line in scored.stdout.splitlines()]


def paired_gain(before: list[float], after: list[float]) -> Figure:
    """Returns the mean difference in points, with its 95 % interval by the normal approximation."""
    differences = [100 * (new - old) for old, new in zip(before, after, strict=True)]
    mean = statistics.fmean(differences)
    margin = 1.96 * statistics.stdev(differences) / math.sqrt(len(differences))
    return gain(mean, mean - margin, mean + margin)


def measure(experiment: Experiment) -> Table:
    source: dict[str, object] = {"data.source": experiment.data / "gsm8k_train.jsonl"}
    experiment.train(CONFIG, "gsm8k", source)
    settings = set_options(source)
    both = [sample(experiment, adapter, settings) for adapter in ("base", "latest")]
    rows: list[list[Cell]] = []
    for limit in (TRAINING_LIMIT, GENEROUS_LIMIT):
        before, after = (score(experiment, completions, limit, settings) for completions in both)
        accuracies = [percent(statistics.fmean(scores)) for scores in (before, after)]
        reaching = [percent(statistics.fmean(len(one.tokens) >= limit for one in completions)) for completions in both]
        means = [statistics.fmean(min(len(one.tokens), limit) for one in completions) for completions in both]
        lengths = joined(map(count, means))
        rows.append([str(limit), *accuracies, paired_gain(before, after), joined(reaching), lengths])
    head = ["Token limit", "Before", "After", "Gain", "Truncated (before, after)", "Tokens (before, after)"]
    return Table(head, rows)
