"""Writes the datasets of one task of the reasoning-gym package, with the task's default difficulty.

    python3 examples/reasoning_gym/make_data.py TASK [FOLDER]

Every prompt begins with the same solved examples. Without them, a small model starts to explain, whereas the package's
scorers expect only the answer. No question occurs twice, within a file or across files.
"""

import argparse
import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import reasoning_gym

SIZES = {"validation": 100, "test": 200, "train": 1000}
FEW_SHOT_EXAMPLES = 2
# Some tasks repeat their questions often, so more are generated than needed.
MAX_GENERATED = 20_000


def distinct_entries(task: str) -> Iterator[dict[str, Any]]:
    seen: set[str] = set()
    for entry in reasoning_gym.create_dataset(task, size=MAX_GENERATED, seed=0):
        if entry["question"] not in seen:
            seen.add(entry["question"])
            yield entry


def with_prompt(entry: dict[str, Any], examples: list[dict[str, Any]]) -> dict[str, Any]:
    messages = []
    for example in examples:
        messages.append({"role": "user", "content": example["question"]})
        messages.append({"role": "assistant", "content": str(example["answer"])})
    return entry | {"prompt": [*messages, {"role": "user", "content": entry["question"]}]}


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the datasets of a reasoning-gym task.")
    parser.add_argument("task", help="the task's name in reasoning-gym, such as chain_sum")
    parser.add_argument("folder", nargs="?", type=Path, default=Path(__file__).parent)
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    entries = distinct_entries(options.task)
    examples = list(islice(entries, FEW_SHOT_EXAMPLES))
    for split, size in SIZES.items():
        lines = [json.dumps(with_prompt(entry, examples), default=str) + "\n" for entry in islice(entries, size)]
        if len(lines) < size:
            parser.error(f"{options.task} has too few distinct questions for {split}.jsonl; choose another task")
        (options.folder / f"{split}.jsonl").write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
