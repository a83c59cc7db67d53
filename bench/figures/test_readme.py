"""Checks that the README's tables are those that the measured tables of the docs give."""

import shutil

import pytest
import readme
from experiments import ROOT


@pytest.fixture
def checkout(tmp_path):
    shutil.copy(ROOT / "README.md", tmp_path)
    shutil.copytree(ROOT / "docs", tmp_path / "docs", ignore=shutil.ignore_patterns("page"))
    return tmp_path


def replace_measurement(page, name, table):
    text = page.read_text("utf-8")
    start, end = readme.block_span(text, f"measured: {name}")
    caption = f"Measured on 4 vCPUs of Intel(R) Xeon(R) Processor @ 2.00GHz by `bench/figures/measure.py {name}`."
    page.write_text(f"{text[:start]}\n\n{table}\n\n{caption}\n\n{text[end:]}", "utf-8")


def test_the_readme_is_up_to_date():
    assert (ROOT / "README.md").read_text("utf-8") == readme.render(), "run bench/figures/readme.py"


def test_a_new_measurement_changes_only_its_row(checkout):
    before = readme.render(checkout).splitlines()
    table = (
        "| Dataset | Minutes | Before (%) | After (%) |\n|---|--:|--:|--:|\n| ASDiv | 12.4 | 0.5 | **3.0** (2 to 4) |"
    )
    replace_measurement(checkout / "docs/results.md", "word_problems", table)
    addition = readme.base_accuracy(checkout / "docs", "addition")
    baselines = f"| Task | Accuracy (%) |\n|---|--:|\n| addition | {addition} |\n| ASDiv, 100 steps | 1.5 |"
    replace_measurement(checkout / "docs/results.md", "token_limit", baselines)
    readme.update(checkout)
    after = (checkout / "README.md").read_text("utf-8").splitlines()
    [changed] = [new for old, new in zip(before, after, strict=True) if old != new]
    assert changed.endswith("(ASDiv) | 360M | 1.5 % | 3.0 % | 1 | 12 min | 4 vCPUs of Intel Xeon |")


@pytest.mark.parametrize(
    ("gain", "after"), [("+5.0 (-0.1 to +9.0)", "50.0 %, within noise"), ("+5.0 (+0.1 to +9.0)", "50.0 %")]
)
def test_a_gain_is_within_noise_if_its_interval_includes_zero(checkout, gain, after):
    table = f"| Token limit | Before | After | Gain |\n|---|--:|--:|--:|\n| 640 | 45.0 | 50.0 | {gain} |"
    replace_measurement(checkout / "docs/paper.md", "gsm8k", table)
    assert readme.gsm8k_row(checkout / "docs")[3] == after


def test_a_renamed_row_is_an_error(checkout):
    replace_measurement(checkout / "docs/performance.md", "trl_race", "| Task |\n|---|\n| Addition |")
    with pytest.raises(ValueError, match="trl_race has 0 rows for 'GRPO'"):
        readme.update(checkout)


def test_a_missing_end_mark_is_an_error_and_deletes_nothing(checkout):
    page = checkout / "README.md"
    damaged = page.read_text("utf-8").replace("<!-- end -->", "", 1)
    page.write_text(damaged, "utf-8")
    with pytest.raises(ValueError, match="generated: grpo"):
        readme.update(checkout)
    assert page.read_text("utf-8") == damaged
