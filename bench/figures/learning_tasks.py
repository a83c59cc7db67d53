"""Defines the tasks of the learning benchmark. Each gets a folder with train.jsonl and test.jsonl."""

import json
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import gym_tasks
from equation_search import find_equation
from experiments import ASDIV, EXAMPLES, Experiment, read_jsonl
from prepare_data import write_jsonl

ASDIV_PROMPT = (
    "Q: Tom has 5 apples and eats 2. How many are left?\nA: 5 - 2 = 3\n"
    "Q: 4 bags hold 3 pens each. How many pens?\nA: 4 * 3 = 12\nQ: {question}\nA:"
)
TEST_EXAMPLES = 200
# These name the folder with the letters' whole splits, and the SFT run that the letters start from.
LETTERS_DATA = "letters-whole"
LETTERS_START = "letters-start"
Row = dict[str, Any]
Settings = dict[str, object]


@dataclass
class Task:
    name: str
    config: str
    steps: int
    # This writes the datasets if they are missing, and returns the keys that differ from the example's config.
    prepare: Callable[[Experiment, Path], Settings]
    seeds: tuple[int, ...] = (1,)
    # Plain GRPO runs at two learning rates, so a slow task gives it only this many of the seeds.
    max_plain_seeds: int = 3
    default_lr: float = 1.5e-4
    sft_settings: Settings = field(default_factory=dict)


def write_splits(folder: Path, rows: list[Row]) -> None:
    if folder.exists():
        return
    folder.mkdir()
    write_jsonl(folder / "test.jsonl", rows[:TEST_EXAMPLES])
    write_jsonl(folder / "train.jsonl", rows[TEST_EXAMPLES:])


def make_data(example: str, folder: Path) -> None:
    if not folder.exists():
        subprocess.run([sys.executable, EXAMPLES / example / "make_data.py", folder], check=True)


def prepare_countdown(_: Experiment, folder: Path) -> Settings:
    make_data("countdown", folder)
    return {}


def prepare_letters(experiment: Experiment, folder: Path) -> Settings:
    """All runs start from the same SFT adapter."""
    whole = folder.with_name(LETTERS_DATA)
    make_data("count_letters", whole)
    write_splits(folder, read_jsonl(whole / "test.jsonl")[:TEST_EXAMPLES] + read_jsonl(whole / "train.jsonl"))

    settings: Settings = {"model.dtype": "auto"}
    data: Settings = {"data.source": folder / "train.jsonl", "data.held_out_source": whole / "validation.jsonl"}
    experiment.train("count_letters/sft.toml", LETTERS_START, settings | data | {"eval.after": "false"})
    return settings | {
        "lora.init_from": experiment.adapter(LETTERS_START),
        "sft.steps": 0,
        "learner.beta2": 0.999,
    }


def prepare_asdiv(experiment: Experiment, folder: Path) -> Settings:
    rows = read_jsonl(experiment.data / ASDIV)
    write_splits(folder, [row | {"solution": find_equation(row["problem"], row["answer"])} for row in rows])
    return {"data.prompt_template": json.dumps(ASDIV_PROMPT), "reward": '[{kind = "numeric"}]'}


def prepare_addition(_: Experiment, folder: Path) -> Settings:
    pairs = product(range(10, 100), range(1, 10))
    rows = [
        {"question": f"What is {a} + {b}?", "answer": str(a + b), "solution": f"{a} + {b} = {a + b}"} for a, b in pairs
    ]
    Random(0).shuffle(rows)
    write_splits(folder, rows)
    return {
        "data.system_prompt": '"Answer briefly."',
        "reward": '[{kind = "numeric"}]',
        "data.question_field": "question",
    }


def prepare_gym(experiment: Experiment, folder: Path) -> Settings:
    gym_tasks.write_data(experiment, folder.name)
    batch: Settings = {"algorithm.prompts_per_step": 4, "algorithm.completions_per_prompt": 16}
    return gym_tasks.settings_of(experiment, folder.name) | batch


def correct_constants(row: Row) -> list[str]:
    """Lists the answers that are correct for a row. In Countdown, these are patterns such as `a + b - c`."""
    if "solutions" not in row:
        return [row["answer"]]
    letters = dict(zip(re.findall(r"\d+", row["question"])[:3], "abc", strict=True))
    return [" ".join(letters.get(word, word) for word in text.split()) for text in row["solutions"]]


WORKED: Settings = {"sft.solution_field": "solution"}
LETTERS = Task(
    "letters", "count_letters/sft.toml", 60, prepare_letters, seeds=(1, 2, 3), max_plain_seeds=1, default_lr=5e-5
)
TASKS = [
    Task("countdown", "countdown/train.toml", 240, prepare_countdown, seeds=(1, 2, 3)),
    LETTERS,
    Task(
        "asdiv",
        "countdown/train.toml",
        40,
        prepare_asdiv,
        seeds=(1, 2, 3),
        max_plain_seeds=2,
        sft_settings=WORKED | {"sampling.max_tokens": 48},
    ),
    Task("addition", gym_tasks.CONFIG, 8, prepare_addition, sft_settings=WORKED),
]
# No setting may be chosen on these tasks.
UNTUNED_TASKS = [
    Task(name, gym_tasks.CONFIG, 30, prepare_gym) for name in ("number_sequence", "chain_sum", "calendar_arithmetic")
]
