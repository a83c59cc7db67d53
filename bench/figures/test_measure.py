"""Checks that the docs and measure.py agree on which tables are measured."""

import re

import measure
from experiments import ROOT


def test_each_marked_table_of_the_docs_has_a_measurement_and_a_caption():
    marked = []
    for page in (ROOT / "docs").glob("*.md"):
        for name, body in re.findall(r"<!-- measured: (\w+) -->(.*?)<!-- end -->", page.read_text("utf-8"), re.DOTALL):
            assert f"`bench/figures/measure.py {name}`" in body, f"{name} has never been measured"
            marked.append((name, f"docs/{page.name}"))
    assert sorted(marked) == sorted((name, table.page) for name, table in measure.TABLES.items())


def test_the_readme_lists_each_table():
    rows = [line for line in (ROOT / "bench/README.md").read_text("utf-8").splitlines() if "](../docs/" in line]
    listed = {name for row in rows if row.startswith("|") for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert listed == set(measure.TABLES)


def test_writing_a_table_again_replaces_only_that_table(tmp_path, monkeypatch):
    monkeypatch.setattr(measure, "ROOT", tmp_path)
    page = tmp_path / "docs/results.md"
    page.parent.mkdir()
    before = "Text.\n\n<!-- measured: sft_budget -->\nkept\n<!-- end -->\n\n<!-- measured: sft -->"
    after = "<!-- end -->\n\nMore text.\n"
    page.write_text(f"{before}\nold\n{after}")
    measure.write("sft", "first")
    measure.write("sft", "second")
    caption = f"Measured on {measure.machine()} by `bench/figures/measure.py sft`."
    assert page.read_text() == f"{before}\n\nsecond\n\n{caption}\n\n{after}"
