"""Writes the datasets of the letter-counting task into a folder: train.jsonl, validation.jsonl and test.jsonl.

    python3 examples/count_letters/make_data.py [FOLDER]

The task follows the description of verl's `char_count` recipe. A word is a string of random letters, joined by
dashes so that each letter is a token. Its length and the answer are both uniformly distributed, so guessing doesn't pay.
"""

import argparse
import json
import random
import string
from pathlib import Path

SHORTEST_WORD = 5
LONGEST_WORD = 20
SPLITS = {"test": 1000, "validation": 200, "train": 9000}


def make_example(rng: random.Random) -> dict[str, str]:
    """Returns a question, its answer, and a worked solution that has one line for each letter."""
    length = rng.randint(SHORTEST_WORD, LONGEST_WORD)
    count = rng.randint(1, length)
    wanted = rng.choice(string.ascii_lowercase)
    others = string.ascii_lowercase.replace(wanted, "")
    letters = [wanted] * count + rng.choices(others, k=length - count)
    rng.shuffle(letters)
    comparisons = [f"{letter} {'=' if letter == wanted else '!='} {wanted}" for letter in letters]
    return {
        "question": f"How many {wanted} are there in {'-'.join(letters)}?",
        "answer": str(count),
        "solution": "\n".join([*comparisons, f"\\boxed{{{count}}}"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the datasets of the letter-counting task.")
    parser.add_argument("folder", nargs="?", type=Path, default=Path(__file__).parent)
    folder: Path = parser.parse_args().folder
    folder.mkdir(parents=True, exist_ok=True)
    rng = random.Random(0)
    # Words of one repeated letter come up many times. No question may occur twice, or the test set would leak into training.
    seen: set[str] = set()
    for split, size in SPLITS.items():
        lines: list[str] = []
        while len(lines) < size:
            example = make_example(rng)
            if example["question"] not in seen:
                seen.add(example["question"])
                lines.append(json.dumps(example) + "\n")
        (folder / f"{split}.jsonl").write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
