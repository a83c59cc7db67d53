"""Splits MBPP (Austin et al., 2021; CC BY 4.0) into the training, validation and test sets of its paper.

Get mbpp.jsonl from https://github.com/google-research/google-research/tree/master/mbpp.
"""

import argparse
import json
from pathlib import Path

TASK_IDS = {"test": range(11, 511), "validation": range(511, 601), "train": range(601, 975)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mbpp", type=Path, help="mbpp.jsonl")
    parser.add_argument("--out", type=Path, default=Path(__file__).parent, help="the folder for the three files")
    arguments = parser.parse_args()
    rows = [json.loads(line) for line in arguments.mbpp.read_text(encoding="utf-8").splitlines()]
    for split, task_ids in TASK_IDS.items():
        lines = [json.dumps({"id": row["task_id"], **row}) + "\n" for row in rows if row["task_id"] in task_ids]
        (arguments.out / f"{split}.jsonl").write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
