"""Checks that the docs and measure.py agree on which tables are measured."""

import re

import measure
import pytest
import trl_replay
from experiments import ROOT
from tables import RESULTS, Provenance, Result, Table, load_all, store


def test_each_stored_result_can_be_measured_again():
    assert set(load_all(ROOT)) == set(measure.TABLES)


def test_the_readme_lists_each_table():
    rows = [line for line in (ROOT / "bench/README.md").read_text("utf-8").splitlines() if ".md) |" in line]
    listed = {name for row in rows if row.startswith("|") for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert listed == set(measure.TABLES)


def test_runs_of_another_commit_are_not_reused(tmp_path):
    first, second = (Provenance(commit, "the one that was built", "dev", "AMD EPYC", 2) for commit in ("aaa", "bbb"))
    measure.claim_folder(tmp_path, first)
    (tmp_path / "quickstart/runs").mkdir(parents=True)

    measure.claim_folder(tmp_path, first)
    with pytest.raises(SystemExit, match="has runs from .* commit aaa"):
        measure.claim_folder(tmp_path, second)


def test_an_interrupted_page_continues_with_the_tables_of_other_builds(tmp_path):
    (tmp_path / RESULTS).mkdir(parents=True)
    old, new = (Provenance(commit, "the one that was built", "dev", "AMD EPYC", 2) for commit in ("aaa", "bbb"))
    store(tmp_path, "done", Result(new, Table(["Task"], [])))
    store(tmp_path, "outdated", Result(old, Table(["Task"], [])))

    assert measure.unfinished(["done", "outdated", "missing"], new, tmp_path) == ["outdated", "missing"]


def test_the_errors_of_the_replay_are_read_as_numbers():
    table = trl_replay.parse("loading\n| Config | Loss | Adapter |\n|---|--:|--:|\n| `grpo` | 0e+00 | 5e-05 |\n")
    assert table.value("grpo", "Adapter") == 5e-5
    assert table.markdown().endswith("| `grpo` | 0e+00 | 5e-05 |")
