"""Gives 1 if a completion's query returns the rows of the column `result`, in any order and however often.

It needs no reference query. make_data.py puts the database next to this file.
"""

import json
import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

DATABASE = Path(__file__).resolve().parent / "geo.sqlite"
FENCED = re.compile(r"```(?:sql|sqlite)?\s*(.*?)```", re.DOTALL | re.IGNORECASE)
READING = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION}
# A limit on SQLite's instructions, unlike one on time, gives the same score on a busy machine.
MAX_INSTRUCTIONS = 2_000_000
MAX_BYTES = 1 << 28


def rows_of(database: sqlite3.Connection, query: str) -> set[tuple[Any, ...]]:
    """Runs a query that can only read, within the limits."""
    database.set_authorizer(lambda action, *_: sqlite3.SQLITE_OK if action in READING else sqlite3.SQLITE_DENY)
    database.set_progress_handler(lambda: 1, MAX_INSTRUCTIONS)
    return set(database.execute(query))


def compute_score(solution_str: str, extra_info: dict[str, Any]) -> tuple[float, str]:
    answer = solution_str.rpartition("</think>")[2]
    query = (FENCED.findall(answer) or [answer])[-1]
    expected = {tuple(row) for row in json.loads(extra_info["result"])}

    # A missing database raises, so that the run stops instead of training on zeros.
    with closing(sqlite3.connect(f"{DATABASE.as_uri()}?mode=ro", uri=True)) as database:
        database.execute(f"PRAGMA hard_heap_limit = {MAX_BYTES}")
        try:
            rows = rows_of(database, query)
        except (sqlite3.Error, sqlite3.Warning, MemoryError, ValueError) as error:
            return 0.0, f"the query fails: {error}"

    if rows == expected:
        return 1.0, "the expected rows"
    return 0.0, f"{len(rows & expected)} of {len(expected)} expected rows, and {len(rows - expected)} others"
