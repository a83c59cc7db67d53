"""Measures `tina init` and `tina data` on many rows and on one huge cell."""

import json
import random
import tempfile
from collections.abc import Iterator

from experiments import Experiment, table

WORDS = ["order", "parcel", "invoice", "refund", "late", "broken", "charge", "account", "password", "delivery", "why"]
LABELS = ["Billing", "Careers", "Sales", "Shipping", "Support"]
HUGE_CELL_BYTES = 10_000_000


def tickets(count: int, huge_field: str | None) -> Iterator[dict[str, str]]:
    """Generates classification rows of about 100 bytes. One of them may have a huge field."""
    generator = random.Random(1)
    for number in range(count):
        row = {"question": f"{' '.join(generator.choices(WORDS, k=8))} {number}?", "answer": generator.choice(LABELS)}
        if huge_field and number == count // 2:
            row[huge_field] = " ".join(generator.choices(WORDS, k=HUGE_CELL_BYTES // 4))[:HUGE_CELL_BYTES]
        yield row


def measure(experiment: Experiment) -> str:
    rows = []
    for description, count, huge_field in [
        ("100,000 rows", 100_000, None),
        ("1,000,000 rows", 1_000_000, None),
        ("37 rows, one question of 10 MB", 37, "question"),
        ("37 rows, one answer of 10 MB", 37, "answer"),
    ]:
        with (experiment.folder / "rows.jsonl").open("w", encoding="utf-8") as file:
            file.writelines(json.dumps(row) + "\n" for row in tickets(count, huge_field))
        with tempfile.TemporaryDirectory(dir=experiment.folder) as cache:
            commands = [("init", "rows.jsonl", "--overwrite"), ("data", "rows.toml")]
            usages = [experiment.timed(*command, environment={"TINA_CACHE": cache}) for command in commands]
        rows.append([description, *(f"{usage.seconds:.1f} s, {usage.megabytes:.0f} MB" for usage in usages)])
    return table(["Dataset", "`tina init`", "Then `tina data`"], rows)
