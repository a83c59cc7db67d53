"""Writes the datasets of Countdown with three numbers into a folder: train.jsonl, validation.jsonl and test.jsonl.

    python3 examples/countdown/make_data.py [FOLDER]

A problem asks for an expression that uses each number once, with +, - and * and without brackets.
"""

import argparse
import json
import operator
import random
from collections import defaultdict
from itertools import combinations, permutations, product
from pathlib import Path

NUMBERS = range(2, 13)
TARGETS = range(1, 37)
OPERATORS = {"+": operator.add, "-": operator.sub, "*": operator.mul}
SPLITS = {"test": slice(250), "validation": slice(250, 350), "train": slice(350, None)}


def expressions_by_value(numbers: tuple[int, ...]) -> dict[int, list[str]]:
    found = defaultdict(list)
    for (a, b, c), (first, second) in product(permutations(numbers), product(OPERATORS, repeat=2)):
        if second == "*":
            value = OPERATORS[first](a, b * c)
        else:
            value = OPERATORS[second](OPERATORS[first](a, b), c)
        found[value].append(f"{a} {first} {b} {second} {c}")
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the datasets of Countdown.")
    parser.add_argument("folder", nargs="?", type=Path, default=Path(__file__).parent)
    folder: Path = parser.parse_args().folder
    folder.mkdir(parents=True, exist_ok=True)

    lines = []
    for low, middle, high in combinations(NUMBERS, 3):
        for target, solutions in expressions_by_value((low, middle, high)).items():
            if target in TARGETS:
                question = f"Use {high}, {middle} and {low} to make {target}."
                lines.append(json.dumps({"question": question, "answer": solutions[-1], "solutions": solutions}) + "\n")

    random.Random(0).shuffle(lines)
    for split, rows in SPLITS.items():
        (folder / f"{split}.jsonl").write_text("".join(lines[rows]), encoding="utf-8")


if __name__ == "__main__":
    main()
