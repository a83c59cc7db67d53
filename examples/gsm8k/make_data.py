"""Writes the training, validation and test sets of GSM8K (Cobbe et al., 2021; MIT licence).

The last 500 training problems are the validation set. The others get solutions that consist of equations only,
and are left out if their solution is too long or isn't plain arithmetic.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from equations import UnusableSolutionError, to_equations

VALIDATION_PROBLEMS = 500
# These are one epoch of the SFT steps of exploration.toml, whose RL steps get the other training problems.
SFT_PROBLEMS = 640
# Long solutions take the most time to train on. A character is about one token, so these fit the config's limit.
MAX_EQUATIONS = 6
MAX_CHARACTERS = 80

Row = dict[str, str]


def read_split(path: Path) -> list[Row]:
    rows = []
    for line in path.read_bytes().splitlines():
        row = json.loads(line)
        solution, _, answer = row["answer"].rpartition("####")
        rows.append({"problem": row["question"], "answer": answer.strip().replace(",", ""), "solution": solution})
    return rows


def with_short_solutions(rows: list[Row]) -> list[dict[str, object]]:
    kept: list[dict[str, object]] = []
    for row in rows:
        try:
            equations = to_equations(row["problem"], row["solution"], row["answer"])
        except UnusableSolutionError:
            continue
        solution = "\n".join(equations)
        if len(equations) <= MAX_EQUATIONS and len(solution) <= MAX_CHARACTERS:
            kept.append({**row, "solution": solution, "equations": len(equations)})
    return kept


def without_solutions(rows: list[Row]) -> list[Row]:
    return [{"problem": row["problem"], "answer": row["answer"]} for row in rows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, help="a checkout of https://github.com/openai/grade-school-math")
    parser.add_argument("--out", type=Path, default=Path(__file__).parent, help="the folder for the files")
    arguments = parser.parse_args()
    folder = arguments.checkout / "grade_school_math/data"
    if not (folder / "train.jsonl").is_file():
        parser.error(f"{folder / 'train.jsonl'} is missing; name the folder of the checkout")

    rows = read_split(folder / "train.jsonl")
    train = with_short_solutions(rows[:-VALIDATION_PROBLEMS])
    splits: dict[str, Sequence[object]] = {
        "train": train,
        "train_sft": train[:SFT_PROBLEMS],
        "train_rl": train[SFT_PROBLEMS:],
        "validation": without_solutions(rows[-VALIDATION_PROBLEMS:]),
        "test": without_solutions(read_split(folder / "test.jsonl")),
    }
    arguments.out.mkdir(parents=True, exist_ok=True)
    for name, split in splits.items():
        path = arguments.out / f"{name}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in split), encoding="utf-8")
        print(f"{path}: {len(split)} problems")
    left_out = len(rows) - len(splits["train"]) - len(splits["validation"])
    print(f"{left_out} training problems are left out, because their solutions are too long or aren't plain arithmetic")


if __name__ == "__main__":
    main()
