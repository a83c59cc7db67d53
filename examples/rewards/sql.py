"""A reward for questions that are answered with SQL: 1 if the completion's query gives the rows of the right one.

The field `context` (or `schema`) of a problem's row has the statements that create its tables, and `reference` is the
right query. Both queries run with SQLite, in memory. Tables that the statements leave empty get made-up rows, with
values that the right query compares with. The order of the rows counts where the right query has ORDER BY.
"""

from __future__ import annotations

import json
import random
import re
import resource
import sqlite3
import sys
import time
from typing import Any

SECONDS = 1  # for each query
MEMORY = 1 << 30  # bytes
DATABASES = 4  # filled in different ways
ROWS = 30  # in each table
MOST_ROWS = 1000  # of a result

FENCED = re.compile(r"```(?:sql|sqlite)?[ \t]*\n(.*?)```", re.DOTALL | re.IGNORECASE)
READING = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}


def values(query: str) -> tuple[list[int], list[str]]:
    """Numbers and texts that decide which rows a query finds."""
    texts = [one or other for one, other in re.findall(r"'([^']*)'|\"([^\"]*)\"", query)]
    named = [int(number) for number in re.findall(r"\b\d{1,9}\b", query)]
    near = [number + step for number in named for step in (-1, 0, 1)]
    return near + [1, 2, 3, 4, 5], [text.strip("%") for text in texts] + ["a", "b", "c"]


def database(statements: str, query: str, seed: int) -> sqlite3.Connection:
    """The tables, with rows in each."""
    made = random.Random(seed)
    numbers, texts = values(query)
    connection = sqlite3.connect(":memory:")
    connection.executescript(statements)
    for (table,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
        name = '"' + table.replace('"', '""') + '"'
        if connection.execute(f"SELECT 1 FROM {name} LIMIT 1").fetchone():
            continue
        types = [column[2].upper() for column in connection.execute(f"PRAGMA table_info({name})")]
        places = ", ".join("?" * len(types))
        for _ in range(ROWS):
            row = [made.choice(texts if re.search("CHAR|TEXT", kind) else numbers) for kind in types]
            connection.execute(f"INSERT OR IGNORE INTO {name} VALUES ({places})", row)
    return connection


def result(connection: sqlite3.Connection, query: str) -> list[tuple[Any, ...]]:
    """The rows of one query, which can only read, for a limited time."""
    end = time.monotonic() + SECONDS
    connection.set_progress_handler(lambda: time.monotonic() > end, 10_000)
    connection.set_authorizer(lambda action, *_: sqlite3.SQLITE_OK if action in READING else sqlite3.SQLITE_DENY)
    return connection.execute(query).fetchmany(MOST_ROWS)


def score(ask: dict[str, Any]) -> tuple[float | None, str]:
    """The reward and its reason."""
    row = ask.get("row") or {}
    statements = row.get("context") or row.get("schema")
    if not statements:
        return None, "the row has no tables"
    said = ask["completion"].rpartition("</think>")[2]
    query = (FENCED.findall(said) or [said])[-1].strip().strip("`")
    is_ordered = re.search(r"\border\s+by\b", ask["reference"], re.IGNORECASE)
    found = False
    for seed in range(DATABASES):
        try:
            connection = database(statements, ask["reference"], seed)
            right = result(connection, ask["reference"])
        except (sqlite3.Error, sqlite3.Warning) as error:
            return None, f"the right query fails: {error}"
        try:
            rows = result(connection, query)
        except (sqlite3.Error, sqlite3.Warning, MemoryError, ValueError) as error:
            return 0.0, f"the query fails: {error}"
        if (rows if is_ordered else sorted(rows, key=repr)) != (right if is_ordered else sorted(right, key=repr)):
            return 0.0, f"{len(rows)} rows instead of {len(right)}, or others"
        found = found or bool(right)
    return (1.0, "the same rows") if found else (None, "the right query finds no rows")


def main() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY, MEMORY))
    for line in sys.stdin:
        ask = json.loads(line)
        reward, reason = score(ask)
        print(json.dumps({"id": ask["id"], "reward": reward, "reason": reason}), flush=True)


if __name__ == "__main__":
    main()
