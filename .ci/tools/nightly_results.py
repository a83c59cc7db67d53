"""Keeps the table of the nightly parts' last results, and chooses the parts for `.ci/nightly --oldest`."""

import csv
import sys
from datetime import datetime, timezone
from pathlib import Path
from typing import NamedTuple

TABLE = Path(__file__).resolve().parents[1] / "nightly-results.csv"


class Row(NamedTuple):
    part: str
    commit: str
    result: str
    seconds: int
    # This is in ISO 8601 and UTC, so it sorts as text.
    ended: str


def read_table() -> dict[str, Row]:
    with TABLE.open(newline="") as file:
        _, *lines = csv.reader(file)
    return {part: Row(part, commit, result, int(seconds), ended) for part, commit, result, seconds, ended in lines}


def record(row: Row) -> None:
    rows = read_table()
    # A part that failed early says nothing about how long it takes to pass.
    if row.result != "passed" and row.part in rows:
        row = row._replace(seconds=max(row.seconds, rows[row.part].seconds))
    rows[row.part] = row

    with TABLE.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([Row._fields, *sorted(rows.values())])


def oldest_first(parts: list[str]) -> list[Row]:
    """A part that has never run has waited longest, and counts as taking no time."""
    known = read_table()
    rows = [known.get(part, Row(part, commit="", result="", seconds=0, ended="")) for part in parts]
    return sorted(rows, key=lambda row: row.ended)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["record", part, commit, result, seconds]:
            record(Row(part, commit, result, int(seconds), f"{datetime.now(timezone.utc):%Y-%m-%dT%H:%M:%SZ}"))
        case ["oldest", *parts]:
            for row in oldest_first(parts):
                print(row.part, row.seconds)
        case _:
            sys.exit(__doc__)
