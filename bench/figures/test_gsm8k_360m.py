"""Checks the rule that accepts correct answers in prose, and the rows of the table."""

import pytest
from gsm8k_360m import MAX_TOKENS, Evaluation, Policy, accuracy_rows, ends_with_reference


@pytest.mark.parametrize(
    ("completion", "reference", "is_correct"),
    [
        ("To find the answer, we divide: 48/2 = 24.\nAltogether she sold 72 clips.", "72", True),
        ("She sold 72 clips in 2 months.", "72", False),
        ("It costs $1,200.00.", "1200", True),
        ("It costs $1,200.", "200", False),
        ("3-10=-7", "-7", True),
        ("3-10=-7", "7", False),
        ("I can't tell.", "0", False),
    ],
)
def test_only_the_last_number_counts(completion, reference, is_correct):
    assert ends_with_reference(completion, reference) == is_correct


def test_each_gain_is_paired_with_the_policy_that_its_column_names():
    policies = [Policy("boxed", "base", {}), Policy("sft", "720", {}), Policy("grpo", "latest", {})]
    evaluations = [
        Evaluation([0, 0, 0, 0], [100, 100, 100, MAX_TOKENS]),
        Evaluation([1, 1, 1, 1], [30] * 4),
        Evaluation([1, 1, 0, 0], [20] * 4),
    ]
    # The differences 0, 0, 100 and 100 have a standard error of 28.87, and so a margin of 56.6.
    assert [list(map(str, row)) for row in accuracy_rows(policies, evaluations)] == [
        ["base, boxed prompt", "0.0", "", "", "203", "25.0"],
        ["after SFT", "100.0", "+100.0 (+100.0 to +100.0)", "", "30", "0.0"],
        ["after GRPO", "50.0", "+50.0 (-6.6 to +106.6)", "-50.0 (-106.6 to +6.6)", "20", "0.0"],
    ]
