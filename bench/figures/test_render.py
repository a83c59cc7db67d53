"""Checks that stored results reach the pages, and that a page which differs from them is noticed."""

import json
import shutil
from contextlib import nullcontext
from dataclasses import replace

import measure
import pytest
import render
from curve import Chart, Series
from experiments import ROOT
from tables import RESULTS, Provenance, Result, Table, figure, load_all, percent, store

PROVENANCE = Provenance("0123abcd", "the one that was built", "release", "Intel(R) Xeon(R) Processor", 4)
DIRTY = replace(PROVENANCE, commit="0123abcd-dirty")
ONLY_RECORDED = replace(PROVENANCE, commit_is="the one that recorded the table; the built one is unknown")
TRAINING = f"{RESULTS}/training.md"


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
    times = [figure("{:.0f} min, {:.0f} %", 1.04, 90.2), figure("{:.0f} min, {:.0f} %", 3.12, 91)]
    table = Table(["Task", "Tina", "TRL", "Speedup"], [["GRPO", *times, figure("{:.1f}", 3.12 / 1.04)]], ["A note."])
    measure.record("gsm8k_race", table, PROVENANCE, checkout)

    after = (checkout / "README.md").read_text("utf-8").splitlines()
    changed = [new for old, new in zip(before, after, strict=True) if old != new]
    assert changed == ["| GRPO, on 4 vCPUs of Intel Xeon | 1 min | 3 min | 3.0x |"]
    assert (
        "<!-- measured: gsm8k_race -->\n\n| Task | Tina | TRL | Speedup |\n|---|--:|--:|--:|\n"
        "| GRPO | 1 min, 90 % | 3 min, 91 % | 3.0 |\n\nA note.\n\n[`gsm8k_race`](../bench/results/gsm8k_race.json): "
        "4 vCPUs of Intel Xeon, `release` profile, built from commit 0123abcd.\n\n<!-- end -->"
    ) in (checkout / render.BENCHMARKS).read_text("utf-8")


def test_a_measurement_is_stored_before_it_is_rounded(checkout):
    measure.record("mbpp", Table(["Model", "After"], [["135M", percent(0.23456)]]), PROVENANCE, checkout)

    stored = json.loads((checkout / RESULTS / "mbpp.json").read_bytes())
    assert stored["rows"][0][1]["values"] == [23.456]
    page = (checkout / TRAINING).read_text("utf-8")
    assert "| 135M | 23.5 |\n\n[`mbpp`](mbpp.json): " in page


@pytest.mark.parametrize("cell", ["23.5", "+0.4 (-2.4 to +3.2)", "$0.28", "18 s"])
def test_a_formatted_measurement_is_refused(cell):
    with pytest.raises(ValueError, match="is a number in text"):
        Table(["Model", "After"], [["135M", cell]])


@pytest.mark.parametrize(
    ("first", "others", "is_one_build"),
    [
        (PROVENANCE, PROVENANCE, True),
        (replace(PROVENANCE, commit="4567abcd"), PROVENANCE, False),
        (replace(PROVENANCE, profile="dev"), PROVENANCE, False),
        (replace(PROVENANCE, vcpus=2), PROVENANCE, False),
        (DIRTY, DIRTY, False),
        (ONLY_RECORDED, ONLY_RECORDED, False),
    ],
)
def test_the_page_claims_one_build_only_if_all_its_tables_have_it(checkout, first, others, is_one_build):
    results = load_all(checkout)
    for number, name in enumerate(render.page_tables(checkout)):
        store(checkout, name, Result(others if number else first, results[name].table))
    render.update(checkout)

    assert ("All tables were measured on" in (checkout / render.BENCHMARKS).read_text("utf-8")) == is_one_build
    with nullcontext() if is_one_build else pytest.raises(SystemExit, match="measure.py --page"):
        render.check_one_commit(checkout)


def test_a_result_is_stored_unchanged_and_its_chart_is_drawn(checkout):
    chart = Chart("new", "a < b", [Series("seed 1", [0, 10], [0.0, 1.0])])
    table = Table(["[a]", "µs"], [['"x",\\1', figure("{:.1f}", -1.0)]], ["Two\nlines.", figure("{} GB.", 3)], [chart])
    measure.record("mbpp", table, PROVENANCE, checkout)

    assert load_all(checkout)["mbpp"] == Result(PROVENANCE, table)
    picture = (checkout / "docs/page/new.svg").read_text()
    assert 'points="55,255 615,40"' in picture and "a &lt; b" in picture


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("README.md", "| Before GRPO |"),
        (render.BENCHMARKS, "| One worker |"),
        (f"{RESULTS}/ablations.md", "| Muon |"),
        ("docs/page/countdown.svg", "step"),
    ],
)
def test_an_edit_by_hand_is_noticed(checkout, file, text):
    edit(checkout / file, text, "99")
    assert list(render.outdated_files(checkout)) == [checkout / file]


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("README.md", "<!-- end -->", "", "generated: learning --> has no <!-- end -->"),
        (TRAINING, "measured: mbpp", "measured: other", "measured: other .* has no file"),
        (TRAINING, "measured: mbpp", "measured: sft", "measured: sft --> is repeated"),
        (TRAINING, "<!-- measured: mbpp -->", "", "no page has a block for measured: mbpp"),
        (f"{RESULTS}/gsm8k_race.json", "GRPO", "RL", "0 of the rows .* match 'GRPO'"),
        (f"{RESULTS}/mbpp.json", '"profile"', '"build"', "mbpp.json is invalid"),
        (f"{RESULTS}/mbpp.json", '"Steps", ', "", "fit the columns"),
        (f"{RESULTS}/mbpp.json", '"values": [', '"values": [1, ', "needs one number for each field"),
        (f"{RESULTS}/gsm8k_race.json", '"Speedup"', '"Ratio"', "no measurement in the column 'Speedup'"),
    ],
)
def test_damage_is_an_error_and_changes_no_page(checkout, file, old, new, message):
    edit(checkout / file, old, new)
    before = {page: page.read_bytes() for page in checkout.rglob("*.md")}
    with pytest.raises(ValueError, match=message):
        render.update(checkout)
    assert {page: page.read_bytes() for page in before} == before
