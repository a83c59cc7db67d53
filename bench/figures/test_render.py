"""Checks that stored results reach the pages, and that a page which differs from them is noticed."""

import shutil

import measure
import pytest
import render
from curve import Chart, Series
from experiments import ROOT
from tables import RESULTS, Provenance, Result, Table, load_all

PROVENANCE = Provenance("0123abcd", "the one that was built", "release", "Intel(R) Xeon(R) Processor", 4)


@pytest.fixture
def checkout(tmp_path):
    shutil.copy(ROOT / "README.md", tmp_path)
    for folder in ("docs", RESULTS):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    render.update(tmp_path)
    return tmp_path


def edit(path, old, new):
    text = path.read_text("utf-8")
    assert old in text
    path.write_text(text.replace(old, new, 1), "utf-8")


def test_a_new_result_replaces_its_table_and_only_its_row_of_the_readme(checkout):
    before = (checkout / "README.md").read_text("utf-8").splitlines()
    table = Table(["Task", "Tina", "TRL", "Speedup"], [["GRPO", "1 min, 90 %", "3 min, 91 %", "3.0"]], ["A note."])
    measure.record("trl_race", table, PROVENANCE, checkout)

    after = (checkout / "README.md").read_text("utf-8").splitlines()
    changed = [new for old, new in zip(before, after, strict=True) if old != new]
    assert changed == ["| GRPO | 1 min | 3 min | 3.0x | 4 vCPUs of Intel Xeon |"]
    assert (
        "<!-- measured: trl_race -->\n\n| Task | Tina | TRL | Speedup |\n|---|--:|--:|--:|\n"
        "| GRPO | 1 min, 90 % | 3 min, 91 % | 3.0 |\n\nA note.\n\n[`trl_race`](../bench/results/trl_race.json): "
        "4 vCPUs of Intel Xeon, `release` profile, built from commit 0123abcd.\n\n<!-- end -->"
    ) in (checkout / "docs/performance.md").read_text("utf-8")


def test_a_result_is_stored_unchanged_and_its_chart_is_drawn(checkout):
    chart = Chart("new", "a < b", [Series("seed 1", [0, 10], [0.0, 1.0])])
    table = Table(["[a]", "µs"], [['"x",\\1', "-1.0"]], ["Two\nlines."], [chart])
    measure.record("mbpp", table, PROVENANCE, checkout)

    assert load_all(checkout)["mbpp"] == Result(PROVENANCE, table)
    picture = (checkout / "docs/page/new.svg").read_text()
    assert 'points="55,255 615,40"' in picture and "a &lt; b" in picture


@pytest.mark.parametrize(
    ("file", "text"), [("README.md", "| 135M |"), ("docs/results.md", "| Muon |"), ("docs/page/countdown.svg", "step")]
)
def test_an_edit_by_hand_is_noticed(checkout, file, text):
    edit(checkout / file, text, "99")
    assert list(render.outdated_files(checkout)) == [checkout / file]


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("README.md", "<!-- end -->", "", "generated: learning --> has no <!-- end -->"),
        ("docs/results.md", "measured: mbpp", "measured: other", "measured: other .* has no file"),
        ("docs/results.md", "measured: mbpp", "measured: sft", "measured: sft --> is repeated"),
        ("docs/results.md", "<!-- measured: mbpp -->", "", "no page has a block for measured: mbpp"),
        (f"{RESULTS}/trl_race.json", "GRPO", "RL", "0 of the rows .* match 'GRPO'"),
        (f"{RESULTS}/mbpp.json", '"profile"', '"build"', "mbpp.json is invalid"),
        (f"{RESULTS}/mbpp.json", '"Steps", ', "", "fit the columns"),
    ],
)
def test_damage_is_an_error_and_changes_no_page(checkout, file, old, new, message):
    edit(checkout / file, old, new)
    before = {page: page.read_bytes() for page in checkout.rglob("*.md")}
    with pytest.raises(ValueError, match=message):
        render.update(checkout)
    assert {page: page.read_bytes() for page in before} == before
