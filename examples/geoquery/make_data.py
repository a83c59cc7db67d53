"""Writes GeoQuery as a text-to-SQL dataset in which only a few rows have a query, and all have its result.

    git clone https://github.com/jkkummerfeld/text2sql-data
    python3 examples/geoquery/make_data.py text2sql-data
    tina init examples/geoquery/geo.csv --method sft+grpo --reward examples/geoquery/reward.py
    tina up geo.toml
    tina eval runs/geo@best --suite examples/geoquery/test.csv

The questions and the database are by Zelle and Mooney (1996). The queries are those of Iyer et al. (2017), as revised
by Finegan-Dollak et al. (2018), "Improving Text-to-SQL Evaluation Methodology", whose question split is kept.

Queries lose their aliases. A question is left out if its query needs them, is long or returns no rows, so the results
aren't comparable with published ones.
"""

import argparse
import csv
import json
import random
import re
import shutil
import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import asdict, dataclass, fields
from pathlib import Path

FOLDER = Path(__file__).parent
MAX_QUERY_CHARACTERS = 170
ALIASES = re.compile(r" AS [A-Z_]+alias\d+|[A-Z_]+alias\d+\.")
NAMES = re.compile(
    r"\b(?!(?:SELECT|FROM|WHERE|AND|OR|IN|NOT|MAX|MIN|COUNT|SUM|AVG|DISTINCT|GROUP|ORDER|BY|DESC|LIMIT|HAVING|ALL)\b)"
    r"[A-Z_]+\b"
)


@dataclass
class Row:
    question: str
    sql: str
    # This is a JSON list of the distinct rows that the query returns.
    result: str
    # Questions with the same number differ only in their wording and in the places that they name.
    template: int
    split: str


def shortened(query: str) -> str:
    """Removes the aliases and the spaces around brackets, and writes the names in lower case."""
    query = NAMES.sub(lambda name: name[0].lower(), ALIASES.sub("", query))
    for old, new in [('"', "'"), ("( ", "("), (" )", ")"), (" ;", ""), (" ,", ",")]:
        query = query.replace(old, new)
    return query


def filled_in(text: str, variables: dict[str, str]) -> str:
    for name, value in variables.items():
        text = text.replace(name, value)
    return text


def result_of(database: sqlite3.Connection, query: str) -> list[tuple[object, ...]]:
    """Returns no rows if the query fails."""
    try:
        return sorted(set(database.execute(query)), key=repr)
    except sqlite3.Error:
        return []


def read_rows(questions: Path, database: sqlite3.Connection) -> list[Row]:
    rows = []
    for template, entry in enumerate(json.loads(questions.read_bytes())):
        for sentence in entry["sentences"]:
            original = filled_in(entry["sql"][0], sentence["variables"])
            query = shortened(original)
            result = result_of(database, original)
            # Most wrong queries return no rows, so an empty result would reward them.
            if result and len(query) <= MAX_QUERY_CHARACTERS and result_of(database, query) == result:
                question = filled_in(sentence["text"], sentence["variables"])
                rows.append(Row(question, query, json.dumps(result), template, sentence["question-split"]))
    return rows


def write_rows(path: Path, rows: list[Row]) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, [field.name for field in fields(Row)])
        writer.writeheader()
        writer.writerows(asdict(row) for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, help="a checkout of https://github.com/jkkummerfeld/text2sql-data")
    parser.add_argument("--queries", type=int, default=48, help="the number of training rows that keep their query")
    parser.add_argument("--seed", type=int, default=1, help="the seed that selects those rows")
    parser.add_argument("--out", type=Path, default=FOLDER, help="the folder for geo.csv and test.csv")
    arguments = parser.parse_args()
    questions = arguments.checkout / "data/geography.json"
    tables = arguments.checkout / "data/geography-db.added-in-2020.sqlite"
    for path in (questions, tables):
        if not path.is_file():
            parser.error(f"{path} is missing; name the folder of the checkout")

    # reward.py looks for the database in its own folder.
    with closing(sqlite3.connect(shutil.copyfile(tables, FOLDER / "geo.sqlite"))) as database:
        rows = read_rows(questions, database)
    train = [row for row in rows if row.split == "train"]
    if not 0 <= arguments.queries <= len(train):
        parser.error(f"--queries must be from 0 to {len(train)}, the number of training rows")

    random.Random(arguments.seed).shuffle(train)
    for row in train[arguments.queries :] + [row for row in rows if row.split != "train"]:
        row.sql = ""
    arguments.out.mkdir(parents=True, exist_ok=True)
    write_rows(arguments.out / "geo.csv", rows)
    write_rows(arguments.out / "test.csv", [row for row in rows if row.split == "test"])
    splits = ", ".join(f"{count} {split}" for split, count in Counter(row.split for row in rows).most_common())
    print(f"{arguments.out / 'geo.csv'}: {splits}; {arguments.queries} training rows have a query")


if __name__ == "__main__":
    main()
