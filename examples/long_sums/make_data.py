"""Writes the datasets of the long-sums task into a folder.

    python3 examples/long_sums/make_data.py [FOLDER]

A question is a sum of single digits, except that the first term is larger in sft.jsonl. Only that file has solutions: a
quarter of them keep a running total, one addition per line, and the others state the result. No question occurs twice,
within a file or across files.
"""

import argparse
import json
import random
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

# This is less than half, so that greedy decoding gives the bare answer after SFT.
WORKED_SHARE = 0.25


@dataclass
class Split:
    name: str
    size: int
    min_terms: int
    max_terms: int
    max_first_term: int = 9


SPLITS = [
    # With a narrow range of lengths, the model learns to stop after a fixed number of lines, not at the last term.
    # Larger first terms show it additions to large totals, which short sums would rarely have.
    Split("sft", 3000, 2, 8, max_first_term=50),
    Split("rl", 3000, 5, 8),
    Split("validation", 100, 5, 8),
    Split("test", 300, 5, 8),
    Split("longer", 200, 9, 11),
    Split("longer_validation", 100, 9, 11),
]


def worked_solution(terms: list[int]) -> str:
    totals = list(accumulate(terms))
    lines = [f"{before}+{term}={before + term}" for before, term in zip(totals[:-1], terms[1:], strict=True)]
    return "\n".join(["Steps:", *lines, f"Answer: {totals[-1]}"])


def make_example(split: Split, rng: random.Random) -> dict[str, str]:
    count = rng.randint(split.min_terms, split.max_terms)
    terms = [rng.randint(2, split.max_first_term), *(rng.randint(2, 9) for _ in range(count - 1))]
    example = {"question": f"What is {'+'.join(map(str, terms))}?", "answer": str(sum(terms))}
    if split.name == "sft":
        example["solution"] = worked_solution(terms) if rng.random() < WORKED_SHARE else f"Answer: {sum(terms)}"
    return example


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the datasets of the long-sums task.")
    parser.add_argument("folder", nargs="?", type=Path, default=Path(__file__).parent)
    folder: Path = parser.parse_args().folder
    folder.mkdir(parents=True, exist_ok=True)
    rng = random.Random(0)
    seen: set[str] = set()
    for split in SPLITS:
        lines: list[str] = []
        while len(lines) < split.size:
            example = make_example(split, rng)
            if example["question"] not in seen:
                seen.add(example["question"])
                lines.append(json.dumps(example) + "\n")
        (folder / f"{split.name}.jsonl").write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
