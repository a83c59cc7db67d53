"""Checks that the docs and measure.py agree on which tables are measured."""

import re

import measure
import pytest
from experiments import ROOT
from tables import Provenance, load_all


def test_each_stored_result_can_be_measured_again():
    assert set(load_all(ROOT)) == set(measure.TABLES)


def test_the_readme_lists_each_table():
    rows = [line for line in (ROOT / "bench/README.md").read_text("utf-8").splitlines() if "](../docs/" in line]
    listed = {name for row in rows if row.startswith("|") for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert listed == set(measure.TABLES)


def test_runs_of_another_commit_are_not_reused(tmp_path):
    first, second = (Provenance(commit, "the one that was built", "dev", "AMD EPYC", 2) for commit in ("aaa", "bbb"))
    measure.claim_folder(tmp_path, first)
    (tmp_path / "quickstart/runs").mkdir(parents=True)

    measure.claim_folder(tmp_path, first)
    with pytest.raises(SystemExit, match="has runs from .* commit aaa"):
        measure.claim_folder(tmp_path, second)
